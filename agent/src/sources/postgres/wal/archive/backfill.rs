//! After a promotion: hands in the segments that the old primary did not archive, while the new one still has them.
//!
//! A standby marks what it receives as archived, so its `archive_command` is never called for them.

use super::{Archive, blocking};
use crate::{error::Result, sources::postgres::wal::cluster_files::ClusterFiles};
use holdfast_core::{HasKind as _, limits::JOURNAL_NAMES_ASKED};
use holdfast_net::{
    client::{ConnectOptions, connect},
    retry::Backoff,
};
use holdfast_postgres::{TimelineId, WalFile};
use std::{path::PathBuf, sync::Arc, time::Duration};

/// How long it is tried while the controllers are away. After that the next push begins it again.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl Archive {
    /// Keeps what the journal lacks of the WAL before that timeline.
    pub(super) async fn backfill(self: Arc<Self>, place: (PathBuf, u32), timeline: TimelineId) {
        let mut backoff = Backoff::within(TIMEOUT);
        while let Err(error) = self.backfill_once(place.clone(), timeline).await {
            if !error.kind().is_transient() || !backoff.pause().await {
                tracing::warn!(%error, source = %self.source, "cannot archive WAL from before the promotion");
                if error.kind().is_transient() {
                    *self.history.lock() = None;
                }
                return;
            }
        }
    }

    async fn backfill_once(
        self: &Arc<Self>,
        (data, uid): (PathBuf, u32),
        timeline: TimelineId,
    ) -> Result<()> {
        let this = Arc::clone(self);
        let (files, inherited) = blocking(move || {
            let files = ClusterFiles::open(&data, uid, &this.allow())?;
            let history = files.history_of(timeline)?;
            let inherited = files.inherited(&history)?;
            this.note_history(history);
            Ok((Arc::new(files), inherited))
        })
        .await?;
        let connection = connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?;
        for some in inherited.chunks(JOURNAL_NAMES_ASKED) {
            let known = self
                .journal
                .known(&connection, some.iter().map(WalFile::to_string).collect())
                .await?;
            for name in some.iter().filter(|name| !known.contains_key(&name.to_string())) {
                match self.keep_one(Arc::clone(&files), *name).await {
                    Ok(()) => {
                        tracing::info!(source = %self.source, file = %name, "archived WAL from before the promotion")
                    }
                    Err(error) if error.kind().is_transient() => return Err(error),
                    // It was recycled meanwhile.
                    Err(error) => {
                        tracing::info!(%error, source = %self.source, file = %name, "skipping WAL from before the promotion")
                    }
                }
            }
        }
        Ok(())
    }
}
