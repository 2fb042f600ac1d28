//! After a promotion, archives the segments that the old primary did not archive, while the new primary still has them.
//!
//! A standby marks the segments that it receives as archived, so it never calls `archive_command` for them, even after
//! its promotion.

use super::Archive;
use crate::source::wal::cluster_files::ClusterFiles;
use holdfast_core::{Result, limits::JOURNAL_NAMES_ASKED};
use holdfast_engine::blocking::blocking;
use holdfast_net::{
    client::{ConnectOptions, connect},
    retry::Backoff,
};
use holdfast_postgres::{TimelineId, WalFile};
use std::{path::PathBuf, sync::Arc, time::Duration};

/// How long to retry while the controllers are unreachable. After that, the next push restarts the backfill.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl Archive {
    /// Archives the segments from before `timeline` that are missing from the journal.
    pub(super) async fn backfill(self: Arc<Self>, data_dir_and_uid: (PathBuf, u32), timeline: TimelineId) {
        let mut backoff = Backoff::within(TIMEOUT);
        while let Err(error) = self.backfill_once(data_dir_and_uid.clone(), timeline).await {
            if !error.kind.is_transient() || !backoff.pause().await {
                tracing::warn!(%error, source = %self.source, "cannot archive WAL from before the promotion");
                if error.kind.is_transient() {
                    // Make the next push start the backfill again.
                    *self.history_timeline.lock() = None;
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
            let inherited = files.inherited_segments(&history)?;
            this.record_history(history);
            Ok((Arc::new(files), inherited))
        })
        .await?;
        let connection = connect(&self.state.addresses, &self.tls, &ConnectOptions::default()).await?;
        for names in inherited.chunks(JOURNAL_NAMES_ASKED) {
            let archived = self
                .journal
                .find_files(&connection, names.iter().map(WalFile::to_string).collect())
                .await?;
            for name in names
                .iter()
                .filter(|name| !archived.contains_key(&name.to_string()))
            {
                match self.archive_one(Arc::clone(&files), *name).await {
                    Ok(()) => {
                        tracing::info!(source = %self.source, file = %name, "archived WAL from before the promotion")
                    }
                    Err(error) if error.kind.is_transient() => return Err(error),
                    // The segment has been recycled in the meantime.
                    Err(error) => {
                        tracing::info!(%error, source = %self.source, file = %name, "skipping WAL from before the promotion")
                    }
                }
            }
        }
        Ok(())
    }
}
