//! What all restore jobs of an agent need: the opened snapshot, the allowed targets, progress and results.

pub mod journal;

use crate::{
    cancel::cancelled,
    job_context::{JobContext, succeeded},
    limits::JobLimits,
    resources::pressure::Gate,
};
use async_trait::async_trait;
use holdfast_core::{ChunkId, ErrorKind, Fault, PackId, Result, SnapshotId, SourceRef, fault};
use holdfast_net::client::Connection;
use holdfast_proto::v1::{JobResult, RunStats};
use holdfast_restore::{
    AllowedTargets, BlobSource, Fetched, GrpcSource, Progress, RestoreError, RestoreOptions, RestoreReport,
    Snapshot,
};
use std::{
    path::{Component, Path},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// How often the restore's progress is copied to the job's counters.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a restore that ran to the end. It is partial if `missing` describes data that was not restored.
pub fn completed_result(missing: Option<String>) -> JobResult {
    match missing {
        None => succeeded([]),
        Some(missing) => JobResult {
            state: "partial".into(),
            error_kind: ErrorKind::Partial.as_str().into(),
            error: missing,
            ..JobResult::default()
        },
    }
}

/// Converts the report's counters to job statistics.
pub fn restore_stats(report: &RestoreReport) -> RunStats {
    RunStats {
        files: report.files,
        dirs: report.dirs,
        symlinks: report.symlinks,
        others: report.others,
        bytes: report.bytes,
        unreadable: report.problems.count,
        ..RunStats::default()
    }
}

/// A snapshot, opened with this agent's keys, and the connections that it is read through.
pub struct OpenSnapshot {
    pub snapshot: Snapshot,
    pub connections: Vec<Connection>,
    /// If set, the snapshot and its WAL are read only from this store.
    pub store: Option<SecondaryStore>,
}

impl OpenSnapshot {
    /// Fails if the snapshot belongs to another source than the job's.
    pub fn check_source(&self, source: &SourceRef) -> Result<()> {
        if self.snapshot.root().clear.source != *source {
            return Err(fault::invalid("the snapshot belongs to another source"));
        }
        Ok(())
    }
}

/// A secondary store from which a restore reads.
pub struct SecondaryStore {
    pub name: String,
    /// The store holds the WAL that was archived before this time, in Unix milliseconds.
    pub before: u64,
}

/// Parses the snapshot ID in a job's specification.
pub fn snapshot_id(bytes: &[u8]) -> Result<SnapshotId> {
    SnapshotId::try_from(bytes).map_err(fault::invalid)
}

/// Opens a snapshot for a job. Reads obey the job's bandwidth limit and stop when the job is cancelled.
pub async fn open(context: &JobContext, id: SnapshotId) -> Result<OpenSnapshot> {
    open_from(context, id, None).await
}

/// As [`open`], optionally from one store only.
pub async fn open_from(
    context: &JobContext,
    id: SnapshotId,
    store: Option<SecondaryStore>,
) -> Result<OpenSnapshot> {
    open_gated(context, id, store, None).await
}

/// As [`open_from`], optionally with a gate that each read must pass.
pub async fn open_gated(
    context: &JobContext,
    id: SnapshotId,
    store: Option<SecondaryStore>,
    gate: Option<Arc<Gate>>,
) -> Result<OpenSnapshot> {
    let name = store.as_ref().map_or("", |store| store.name.as_str());
    let connections = context.connect_data().await?;
    let (root, _) = GrpcSource::root_from(connections[0].clone(), id, name).await?;
    let keys = context.state.keys_for_root(&root);
    let source = GrpcSource::new(connections.clone(), keys.vault())?;
    let source = ThrottledSource {
        source: source.only_from(name),
        limits: Arc::clone(&context.limits),
        gate,
        snapshot: id,
        cancel: Arc::clone(&context.cancel),
    };
    let snapshot = Snapshot::open(&root, Arc::new(source), keys)?;
    if snapshot.root().clear.snapshot != id {
        return Err(fault::invalid(
            "the controllers returned the root of a different snapshot",
        ));
    }
    Ok(OpenSnapshot {
        snapshot,
        connections,
        store,
    })
}

/// The options common to all restore jobs.
pub fn options(context: &JobContext, progress: &Arc<Progress>, dry_run: bool) -> RestoreOptions {
    RestoreOptions {
        // The default, because a PostgreSQL cluster has no privileged files. A restore of files overrides it.
        unprivileged: true,
        aside: Some(context.aside.clone()),
        dry_run,
        progress: Arc::clone(progress),
        cancel: Arc::clone(&context.cancel),
        ..RestoreOptions::default()
    }
}

/// A blob source that obeys the job's bandwidth limit and cancellation. Blobs are charged to the limit after they
/// arrive, since the amount in flight is bounded anyway.
struct ThrottledSource {
    source: GrpcSource,
    limits: Arc<JobLimits>,
    gate: Option<Arc<Gate>>,
    snapshot: SnapshotId,
    cancel: Arc<AtomicBool>,
}

impl ThrottledSource {
    /// Protects the snapshot from retention for a day, which is longer than an automatic test may take.
    async fn retain_snapshot(&self) {
        if let Err(error) = self.source.mark_in_use(self.snapshot).await {
            tracing::warn!(snapshot = %self.snapshot, %error, "cannot protect the snapshot from retention");
        }
    }

    async fn throttle(&self, fetched: impl Iterator<Item = &Fetched>) {
        let bytes = fetched.map(|(blob, _)| blob.len()).sum();
        self.limits.send.paid(bytes).await;
    }

    async fn throttled(
        &self,
        fetch: impl Future<Output = Result<Vec<Option<Fetched>>, RestoreError>>,
    ) -> Result<Vec<Option<Fetched>>, RestoreError> {
        let fetching = async {
            if let Some(gate) = &self.gate {
                gate.pass(self.retain_snapshot()).await;
            }
            let blobs = fetch.await?;
            self.throttle(blobs.iter().flatten()).await;
            Ok(blobs)
        };
        self.unless_cancelled(fetching).await
    }

    async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T, RestoreError>>,
    ) -> Result<T, RestoreError> {
        tokio::select! {
            biased;
            result = work => result,
            () = cancelled(&self.cancel) => Err(RestoreError::Interrupted),
        }
    }
}

#[async_trait]
impl BlobSource for ThrottledSource {
    async fn missing(&self, ids: &[ChunkId]) -> Result<Vec<ChunkId>, RestoreError> {
        self.unless_cancelled(self.source.missing(ids)).await
    }

    async fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Fetched>>, RestoreError> {
        self.throttled(self.source.fetch(ids)).await
    }

    async fn fetch_within(
        &self,
        ids: &[ChunkId],
        bytes: usize,
    ) -> Result<Vec<Option<Fetched>>, RestoreError> {
        self.throttled(self.source.fetch_within(ids, bytes)).await
    }

    async fn fetch_tree_level(
        &self,
        ids: &[ChunkId],
        bytes: usize,
    ) -> Result<Vec<Option<Fetched>>, RestoreError> {
        self.throttled(self.source.fetch_tree_level(ids, bytes)).await
    }

    async fn is_remote(&self) -> bool {
        let asking = async { Ok(self.source.is_remote().await) };
        self.unless_cancelled(asking).await.unwrap_or(false)
    }

    async fn fetch_avoiding(&self, id: ChunkId, bad: &[PackId]) -> Result<Option<Fetched>, RestoreError> {
        let fetching = async {
            let blob = self.source.fetch_avoiding(id, bad).await?;
            self.throttle(blob.iter()).await;
            Ok(blob)
        };
        self.unless_cancelled(fetching).await
    }
}

/// Copies the restore's progress into the job's counters, until dropped.
pub async fn track_progress(context: &JobContext, progress: &Progress) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let (bytes, total) = progress.bytes();
        context.stats.files.store(progress.files().0, Ordering::Relaxed);
        context.stats.bytes.store(bytes, Ordering::Relaxed);
        context.bytes_total.store(total, Ordering::Relaxed);
    }
}

tokio::task_local! {
    /// The data directories that a restore may also write to, because it belongs to the recovery of a lost host.
    pub static RECOVERED_DIRS: Vec<std::path::PathBuf>;
}

/// Whether the current task restores a data directory for the recovery of a lost host.
pub fn is_host_recovery() -> bool {
    RECOVERED_DIRS.try_with(|_| ()).is_ok()
}

/// The directories on this host that restores may write to.
pub fn allowed_targets(context: &JobContext) -> AllowedTargets {
    let recovered = RECOVERED_DIRS.try_with(Vec::clone).unwrap_or_default();
    AllowedTargets::new(&[&context.config.restore_targets[..], &recovered].concat())
}

/// Rejects a target that is outside the allowed directories once all symlinks in its path are resolved. This runs
/// before any request to the controllers. The location is checked again when the target is opened.
pub fn check_target(target: &Path, allowed: &AllowedTargets) -> Result<()> {
    let is_normalized = target.is_absolute() && !target.components().any(|part| part == Component::ParentDir);
    if !is_normalized {
        return Err(fault::invalid(format!(
            "target {}: use an absolute path without '..'",
            target.display()
        )));
    }
    match allowed.find(target).map_err(fault::io_at("resolve", target))? {
        Some(_) => Ok(()),
        None => Err(Fault::from(RestoreError::NotAllowed {
            place: target.display().to_string(),
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    #[test]
    fn targets_outside_the_allowed_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (inside, outside) = (dir.path().join("in"), dir.path().join("out"));
        std::fs::create_dir_all(&inside).unwrap();
        std::fs::create_dir_all(&outside).unwrap();
        std::os::unix::fs::symlink(&outside, inside.join("link")).unwrap();
        let allowed = AllowedTargets::new(std::slice::from_ref(&inside));
        assert!(check_target(&inside, &allowed).is_ok());
        assert!(check_target(&inside.join("new/deeper"), &allowed).is_ok());
        for bad in [
            outside.clone(),
            inside.join("link/x"),
            inside.join("../out"),
            PathBuf::from("in/x"),
        ] {
            assert!(check_target(&bad, &allowed).is_err(), "{bad:?}");
        }
        assert!(check_target(&inside, &AllowedTargets::default()).is_err());
    }
}
