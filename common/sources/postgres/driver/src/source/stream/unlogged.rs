//! Reports the tables that become unlogged between two backups. A restore that replays such a change leaves them empty.

use crate::{config::ServerSettings, source::unlogged::gaps};
use holdfast_engine::follow::FollowerContext;
use holdfast_postgres::WalWatch;
use parking_lot::Mutex;
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How often the databases with new unlogged relations are queried.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Tables that stay unlogged this long cause a backup, whose gap outlasts a restart of the agent.
const BACKUP_AFTER: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct UnloggedTables {
    problems: Mutex<Vec<String>>,
    backup_at: Mutex<Option<Instant>>,
}

impl UnloggedTables {
    pub fn problems(&self) -> Vec<String> {
        self.problems.lock().clone()
    }

    /// Clears the problems of a server that is no longer streamed.
    pub fn clear(&self) {
        self.problems.lock().clear();
    }

    /// Keeps the problems current, and calls `report` after each change.
    pub async fn watch(
        &self,
        context: &FollowerContext,
        settings: &ServerSettings,
        wal: &Mutex<WalWatch>,
        report: impl Fn(),
    ) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;
            let databases = wal.lock().unlogged_databases();
            let found = gaps(settings, &Arc::default(), &databases).await;
            let problems = Vec::from_iter(found.into_iter().map(|gap| gap.text));
            let earlier = std::mem::replace(&mut *self.problems.lock(), problems.clone());
            let mut backup_at = self.backup_at.lock();
            if problems.is_empty() {
                *backup_at = None;
            } else if earlier.is_empty() {
                *backup_at = Some(Instant::now() + BACKUP_AFTER);
            } else if backup_at.take_if(|at| *at <= Instant::now()).is_some() {
                context.request_backup();
            }
            if problems != earlier {
                report();
            }
        }
    }
}
