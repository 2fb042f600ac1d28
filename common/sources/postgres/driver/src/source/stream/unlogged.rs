//! Reports the tables that become unlogged between two backups. A restore that replays such a change leaves them empty.

use crate::{
    config::ServerSettings,
    source::unlogged::{databases_with_tables, gaps},
};
use holdfast_core::{Result, fault};
use holdfast_net::durable;
use holdfast_postgres::WalWatch;
use parking_lot::Mutex;
use std::{collections::BTreeSet, convert::Infallible, path::Path, sync::Arc, time::Duration};
use tokio::time::sleep;

/// How often the databases with new unlogged relations are queried.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Lists the OIDs of those databases, because a restarted agent does not read their WAL again.
const FILE: &str = "unlogged.json";
const FILE_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct UnloggedTables(Mutex<State>);

#[derive(Default)]
struct State {
    problems: Vec<String>,
    /// The databases that may have gained unlogged tables in WAL that this process has not read.
    earlier: BTreeSet<u32>,
    /// The content of the file; `None` until it has been read.
    saved: Option<BTreeSet<u32>>,
}

impl UnloggedTables {
    pub fn problems(&self) -> Vec<String> {
        self.0.lock().problems.clone()
    }

    /// Clears the problems of a server that is no longer streamed.
    pub fn clear(&self) {
        self.0.lock().problems.clear();
    }

    /// Saves the databases to query in the follower's directory, and returns them. Blocks if they have changed.
    pub fn save(&self, dir: &Path, wal: &Mutex<WalWatch>) -> Result<BTreeSet<u32>> {
        let (path, mut state) = (dir.join(FILE), self.0.lock());
        if state.saved.is_none() {
            let bytes = durable::read(&path, FILE_MAX).unwrap_or_default();
            let saved: BTreeSet<u32> = serde_json::from_slice(&bytes).unwrap_or_default();
            state.earlier.extend(&saved);
            state.saved = Some(saved);
        }
        let databases = &state.earlier | &wal.lock().unlogged_databases();
        if state.saved.as_ref() != Some(&databases) {
            let bytes = serde_json::to_vec(&databases).map_err(fault::internal)?;
            durable::write(&path, &bytes, durable::PRIVATE_FILE)?;
            state.saved = Some(databases.clone());
        }
        Ok(databases)
    }

    /// Keeps the problems current, and calls `report` after each change. With `has_members`, another agent may have read
    /// the earlier WAL, so all databases are queried once.
    pub async fn watch(
        &self,
        dir: &Path,
        settings: &ServerSettings,
        wal: &Mutex<WalWatch>,
        has_members: bool,
        report: impl Fn(),
    ) -> Result<Infallible> {
        if has_members {
            let found = databases_with_tables(settings).await;
            self.0.lock().earlier.extend(found);
        }
        loop {
            let databases = self.save(dir, wal)?;
            let found = gaps(settings, &Arc::default(), &databases).await;
            let problems = Vec::from_iter(found.into_iter().map(|gap| gap.text));
            if self.replace_problems(problems) {
                report();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether they have changed.
    fn replace_problems(&self, problems: Vec<String>) -> bool {
        let mut state = self.0.lock();
        if problems.is_empty() {
            state.earlier.clear();
        }
        std::mem::replace(&mut state.problems, problems) != state.problems
    }
}
