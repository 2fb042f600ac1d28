//! Creates the slot of a source, and releases it before it fills the server's disk.
//!
//! A slot is permanent only if `max_slot_wal_keep_size` bounds it. Otherwise it is temporary, because nothing would release
//! it while the agent is stopped.

use super::{
    concerns::is_excessive,
    slot::{ServerView, SlotState, checkpoint, drop_slot},
    temporary_slot::{Holder, TemporarySlot},
};
use crate::{
    config::ServerSettings,
    source::connection::{ReplicationConnection, unavailable},
};
use holdfast_core::Result;
use holdfast_engine::follow::FollowerContext;
use holdfast_fs::Disk;
use holdfast_net::durable;
use holdfast_postgres::Lsn;
use parking_lot::Mutex;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};

/// The name of a marker file that exists while the server may have the slot.
const MARKER: &str = "slot";
/// How often the free space is checked.
const DISK_POLL: Duration = Duration::from_millis(500);
/// How often the slot is checked if the agent cannot see the free space.
const REMOTE_POLL: Duration = Duration::from_secs(15);
/// How long a WAL sender may take to exit, which releases its slot.
const SENDER_EXIT_WAIT: Duration = Duration::from_millis(250);

/// The state of a source's slot that outlasts a run.
#[derive(Default)]
pub(super) struct Retention {
    temporary: Mutex<Option<TemporarySlot>>,
    /// Notified when the stream must end, because its slot is about to be dropped.
    pub releasing: Notify,
}

/// The slot of a source on one server.
#[derive(Clone)]
pub(super) struct Slot {
    pub name: String,
    pub settings: ServerSettings,
    /// The follower's directory.
    pub dir: PathBuf,
    pub retention: Arc<Retention>,
}

/// Whether a follower with this directory may have left a slot on its server.
pub(super) fn may_exist(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

impl Slot {
    pub fn temporary(&self) -> Option<TemporarySlot> {
        self.retention.temporary.lock().clone()
    }

    /// Whether the slot has ended, or no longer suits the server's limit and retains almost no WAL.
    pub fn needs_replacement(&self, view: &ServerView) -> bool {
        let is_unsuitable = match self.temporary() {
            Some(_) => view.has_safe_limit(),
            None => view.needs_temporary_slot(),
        };
        match view.slot_state {
            SlotState::Retains(_) => is_unsuitable && view.is_slot_current(),
            SlotState::Missing | SlotState::Invalid => true,
        }
    }

    /// Creates the slot unless a suitable one exists, and returns the position from which it retains WAL.
    pub async fn ensure(
        &self,
        connection: &mut ReplicationConnection,
        view: &ServerView,
        holder: Holder,
    ) -> Result<Lsn> {
        if !may_exist(&self.dir) {
            durable::write(&self.dir.join(MARKER), b"", durable::PRIVATE_FILE)?;
        }
        let mut state = view.slot_state;
        if self.needs_replacement(view) {
            self.create(connection, view, holder).await?;
            state = ServerView::query_with_fallback(&self.settings, &self.name)
                .await?
                .slot_state;
        }
        match state {
            SlotState::Retains(start) => Ok(start),
            _ => Err(unavailable("the new replication slot was dropped or invalidated")),
        }
    }

    async fn create(
        &self,
        connection: &mut ReplicationConnection,
        view: &ServerView,
        holder: Holder,
    ) -> Result<()> {
        if view.slot_state == SlotState::Missing {
            self.retention.temporary.lock().take();
        } else {
            self.release().await?;
        }
        let is_temporary = view.needs_temporary_slot();
        if is_temporary {
            let version = connection.show("server_version_num").await?.parse().unwrap_or(0);
            let slot =
                TemporarySlot::create(&self.settings, &self.name, version, view.segment_size, holder).await?;
            *self.retention.temporary.lock() = Some(slot);
        } else {
            connection.create_slot(&self.name).await?;
        }
        tracing::info!(slot = self.name, is_temporary, "created the replication slot");
        Ok(())
    }

    /// Drops the slot. This fails while a stream uses it.
    pub async fn release(&self) -> Result<()> {
        if self.retention.temporary.lock().take().is_some() {
            sleep(SENDER_EXIT_WAIT).await;
        }
        drop_slot(&self.settings, &self.name).await
    }

    /// Releases the slot whenever it endangers the server and is still growing. It does not depend on the controllers.
    /// `wal_dir` is the server's `pg_wal`, if the agent can see it.
    pub async fn guard(self, context: FollowerContext, wal_dir: Option<PathBuf>, is_synchronous: bool) {
        let mut last: Option<ServerView> = None;
        loop {
            sleep(if wal_dir.is_some() { DISK_POLL } else { REMOTE_POLL }).await;
            if has_space(wal_dir.clone()).await {
                continue;
            }
            let Ok(view) = ServerView::query_with_fallback(&self.settings, &self.name).await else {
                continue;
            };
            if last.is_some_and(|last| is_excessive(&last, &view)) {
                tracing::error!(
                    slot = self.name,
                    retained = view.retained_bytes,
                    free = view.disk.map(|disk| disk.free),
                    "dropping the replication slot before it fills the server's disk; WAL that was not stored may be lost"
                );
                context.request_backup();
                // Commits wait for a synchronous stream, so it is never interrupted.
                if !is_synchronous {
                    self.retention.releasing.notify_waiters();
                    sleep(SENDER_EXIT_WAIT).await;
                }
                // The next run aborts this task, and must not cancel the checkpoint.
                let slot = self.clone();
                let _ = tokio::spawn(async move {
                    let freed = async { slot.release().await.and(checkpoint(&slot.settings).await) };
                    if let Err(error) = freed.await {
                        tracing::warn!(slot = slot.name, %error, "cannot release the WAL of the replication slot");
                    }
                }).await;
            }
            last = Some(view);
        }
    }
}

async fn has_space(wal_dir: Option<PathBuf>) -> bool {
    let disk = tokio::task::spawn_blocking(move || Disk::at(&wal_dir?).ok()).await;
    disk.ok()
        .flatten()
        .is_some_and(|disk| disk.free >= disk.stream_reserve())
}
