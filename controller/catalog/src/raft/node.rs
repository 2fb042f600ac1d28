//! Starts a Raft node: opens its storage, founds or rejoins its cluster, and compacts its log.
//!
//! In this module, a *snapshot* is always a Raft snapshot (a dump of the catalog), never a backup of a source.

use super::{
    catalog::Catalog,
    machine::{Machine, Raft},
    network::Peers,
    storage::LogStore,
    time::CatalogTime,
    types::{Fatal, SnapshotFile, TypeConfig},
};
use crate::{
    Actor, Command, Queries,
    apply::clock::undoes_leap,
    error::{Error, Result},
    model::Meta,
};
use holdfast_core::{Clock, message};
use openraft::{
    BasicNode, Config, RaftNetworkFactory, SnapshotPolicy, async_runtime::WatchReceiver as _,
    network::NetSnapshot,
};
use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

/// The leader's heartbeat interval. It is generous, because an fsync can take hundreds of milliseconds.
const HEARTBEAT_MS: u64 = 500;
/// For this long after a heartbeat, a voter rejects vote requests. Linearizable reads do not rely on this lease.
/// openraft also uses the value as the timeout of a vote request, so it must allow for the two fsyncs that a voter
/// needs.
pub const LEASE_MS: u64 = 1200;
/// The pauses between attempts to reach a member: a constant delay, in the syntax of openraft.
const RETRY_DELAYS: &str = "500ms 500ms 500ms";
/// Number of entries that stay in the log although a snapshot covers them, for followers that lag slightly. openraft
/// also retains the entries that it is currently sending.
const ENTRIES_KEPT: u64 = 256;
/// How long the daily purge waits for followers, which would otherwise need a snapshot.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A snapshot is built when this many bytes of entries have been written since the last one.
pub const SNAPSHOT_LOG_BYTES: u64 = 32 << 20;
/// A snapshot is also built after this time, if anything was written. The log is then purged completely, so that it
/// does not retain data that the catalog has deleted, such as keys wrapped for joining hosts.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum time to wait for a snapshot to be built.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time for a single node to become the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Options for starting a node.
pub struct NodeOptions {
    pub id: u64,
    /// The address at which other nodes reach it, as `host:port`.
    pub address: String,
    /// Bytes of entries between snapshots.
    pub snapshot_log_bytes: u64,
    pub clock: Arc<dyn Clock>,
}

/// A running node.
pub struct Node {
    catalog: Catalog,
    log: LogStore,
    machine: Machine,
    /// The task that builds snapshots, and the task that aborts the process if Raft fails.
    tasks: [tokio::task::JoinHandle<()>; 2],
}

impl Node {
    /// Opens the state in `data_dir` and starts the node. If `seed` is given, a node without state founds a new
    /// cluster with that identity; otherwise it waits to be added to one.
    ///
    /// # Errors
    /// `Corrupt` when the state is damaged beyond automatic repair; `Conflict` when it belongs to another cluster.
    pub async fn start(data_dir: &Path, options: NodeOptions, seed: Option<Meta>) -> Result<Self> {
        Self::start_with(data_dir, options, seed, Peers).await
    }

    /// Like `start`, but reaches other nodes through `network`.
    pub async fn start_with(
        data_dir: &Path,
        options: NodeOptions,
        seed: Option<Meta>,
        network: impl RaftNetworkFactory<
            TypeConfig,
            Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotFile>,
        >,
    ) -> Result<Self> {
        let (raft_dir, catalog_dir, snapshot_dir) = (
            data_dir.join("raft"),
            data_dir.join("catalog"),
            data_dir.join("snapshots"),
        );
        // Both calls block while they read entire files.
        let (log, mut machine) = tokio::task::spawn_blocking(move || -> Result<_> {
            Ok((
                LogStore::open(&raft_dir)?,
                Machine::open(&catalog_dir, &snapshot_dir)?,
            ))
        })
        .await
        .map_err(|e| Error::Internal(e.to_string()))??;
        // After a crash, `Machine::open` may have installed a received snapshot that openraft has not seen.
        let applied = machine.store().applied().last;
        if let Some(applied) = applied
            && machine.snapshot_index()? == Some(applied.index)
        {
            log.truncate_conflict(applied)
                .await
                .map_err(|e| Error::Internal(e.to_string()))?;
        }
        let needs_snapshot = machine.defer_snapshot(log.purged())?;

        // Catalog time normally resumes no earlier than the last applied entry. But if the wall clock had jumped
        // forward and has since been corrected, catalog time restarts from the wall clock.
        let last_time = machine.store().catalog_time()?;
        let clock_jump = machine.store().clock_leap()?;
        let earliest_time = if undoes_leap(clock_jump, last_time, options.clock.wall()) {
            tracing::warn!(
                "the clock was ahead when the last entries were written; resetting catalog time to the clock"
            );
            0
        } else {
            last_time
        };
        let time = Arc::new(CatalogTime::new(options.clock, earliest_time));
        machine.set_catalog_time(time.clone());

        let config = Arc::new(
            raft_config()
                .validate()
                .map_err(|e| Error::Internal(e.to_string()))?,
        );
        let raft = Raft::new(options.id, config, network, log.clone(), machine.clone())
            .await
            .map_err(stopped_error)?;
        if needs_snapshot {
            raft.trigger().snapshot().await.map_err(stopped_error)?;
        }
        // Initialise a new cluster, or rejoin the existing one.
        if seed.is_some() && !raft.is_initialized().await.map_err(stopped_error)? {
            let members = BTreeMap::from([(options.id, BasicNode::new(options.address))]);
            raft.initialize(members)
                .await
                .map_err(|e| Error::Unavailable(e.to_string()))?;
        } else {
            elect_if_sole_voter(&raft, options.id).await?;
        }
        let catalog = Catalog::new(
            raft.clone(),
            machine.store().clone(),
            machine.applied(),
            time,
            log.clone(),
        );
        let snapshot_task = tokio::spawn(build_snapshots(
            raft.clone(),
            log.clone(),
            machine.applied(),
            options.snapshot_log_bytes,
        ));
        let node = Self {
            catalog,
            log,
            machine,
            tasks: [snapshot_task, tokio::spawn(abort_on_failure(raft.clone()))],
        };
        if let Some(meta) = seed {
            node.init_catalog(&raft, meta).await?;
        }
        Ok(node)
    }

    /// Initialises the catalog of a new cluster, unless it is already initialised for this cluster.
    async fn init_catalog(&self, raft: &Raft, meta: Meta) -> Result<()> {
        wait_for_leader(raft).await?;
        match self.catalog.view().meta()? {
            Some(existing) if existing.cluster == meta.cluster => Ok(()),
            // `Init` is refused if the catalog belongs to another cluster.
            _ => self
                .catalog
                .propose(Actor::System, None, Command::Init { meta })
                .await
                .map(|_| ()),
        }
    }

    /// The handle for reading and changing the catalog.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The underlying log, for metrics.
    pub fn log(&self) -> &LogStore {
        &self.log
    }

    /// The underlying state machine, for metrics.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Stops the node. All acknowledged entries are already on disk.
    pub async fn shutdown(self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
        if let Err(e) = self.catalog.raft().shutdown().await {
            tracing::warn!(error = %e, "the Raft node did not shut down cleanly");
        }
        // The tasks keep the catalog open until they have exited.
        for task in self.tasks {
            let _ = task.await;
        }
    }
}

fn raft_config() -> Config {
    Config {
        cluster_name: "holdfast".into(),
        heartbeat_interval: HEARTBEAT_MS,
        // The controller's `cluster::leadership::election` starts elections, also after a restart, because it knows
        // which members can serve.
        enable_elect: false,
        enable_leader_restore: Some(false),
        backoff: Some(RETRY_DELAYS.into()),
        election_timeout_min: LEASE_MS - 1,
        election_timeout_max: LEASE_MS,
        // Snapshots are triggered by bytes, not by the number of entries; see `build_snapshots`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    }
}

/// Makes this node the leader at once if it is the only voter, because no other node could become the leader.
async fn elect_if_sole_voter(raft: &Raft, id: u64) -> Result<()> {
    let is_alone = raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([id]));
    if is_alone.await.map_err(stopped_error)? {
        raft.trigger().elect(false).await.map_err(stopped_error)?;
        wait_for_leader(raft).await?;
    }
    Ok(())
}

async fn wait_for_leader(raft: &Raft) -> Result<()> {
    raft.wait(Some(LEADER_TIMEOUT))
        .metrics(|metrics| metrics.current_leader.is_some(), "a leader")
        .await
        .map(drop)
        .map_err(|e| Error::Unavailable(e.to_string()))
}

/// Builds a snapshot whenever enough bytes of entries have been written. openraft then purges the log up to the
/// snapshot.
async fn build_snapshots(
    raft: Raft,
    log: LogStore,
    mut applied: tokio::sync::watch::Receiver<u64>,
    bytes_per_snapshot: u64,
) {
    let mut written_at_snapshot = log.written_bytes();
    // The bytes that the log already held at the start count towards the first snapshot.
    let mut initial_bytes = log.len_bytes();
    let mut built_at = tokio::time::Instant::now();
    while applied.changed().await.is_ok() {
        let written = log.written_bytes();
        let is_daily_purge_due = built_at.elapsed() >= SNAPSHOT_INTERVAL;
        let bytes_since_snapshot = written - written_at_snapshot + initial_bytes;
        if bytes_since_snapshot < bytes_per_snapshot && !is_daily_purge_due {
            continue;
        }
        let requested = if is_daily_purge_due {
            let index = *applied.borrow();
            clear_log(&raft, index).await
        } else {
            raft.trigger().snapshot().await
        };
        if let Err(e) = requested {
            tracing::warn!(error = %e, "cannot request a catalog snapshot");
            return;
        }
        written_at_snapshot = written;
        initial_bytes = 0;
        built_at = tokio::time::Instant::now();
    }
}

/// Builds a snapshot and purges all entries up to `applied`. A follower that still needs one of them receives the
/// snapshot.
pub async fn clear_log(raft: &Raft, applied: u64) -> std::result::Result<(), Fatal> {
    raft.trigger().snapshot().await?;
    let built = raft
        .wait(Some(SNAPSHOT_TIMEOUT))
        .metrics(
            |metrics| metrics.snapshot.is_some_and(|last| last.index >= applied),
            "a snapshot",
        )
        .await;
    match built {
        Ok(_) => {
            // Give the followers time to replicate the entries, so that they do not need the snapshot.
            let wait = raft.wait(Some(FOLLOWER_TIMEOUT));
            let replicated = wait.metrics(
                |metrics| {
                    metrics
                        .replication
                        .iter()
                        .flatten()
                        .all(|(_, matched)| matched.is_some_and(|id| id.index >= applied))
                },
                "followers",
            );
            if replicated.await.is_err() {
                tracing::debug!("a follower will need a snapshot");
            }
            raft.trigger().purge_log(applied).await
        }
        Err(error) => {
            tracing::warn!(%error, "old Raft log entries are retained for another day");
            Ok(())
        }
    }
}

/// Aborts the process if the node's storage fails or its core panics. The node cannot recover in place; a new process
/// checks and repairs the state on disk.
async fn abort_on_failure(raft: Raft) {
    if let Some(error) = wait_for_failure(&raft).await {
        tracing::error!(%error, "the Raft node failed; exiting");
        message!("holdfast-controller: the Raft node failed; exiting: {error}");
        std::process::abort();
    }
}

/// Waits until the Raft core has stopped and returns the error; `None` after a regular shutdown.
async fn wait_for_failure(raft: &Raft) -> Option<Fatal> {
    // If the core panics, the metrics channel closes without reporting an error. Only the next call to the core returns
    // the cause.
    let mut metrics = raft.metrics();
    while metrics.borrow_watched().running_state.is_ok() && metrics.changed().await.is_ok() {}
    let error = raft.with_raft_state(|_| ()).await.err();
    error.filter(|error| *error != Fatal::Stopped)
}

fn stopped_error(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the Raft node stopped: {error}"))
}

#[cfg(test)]
mod tests;
