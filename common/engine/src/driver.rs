//! What a source kind implements for the jobs of an agent.

use crate::{
    config::{AnyTable, Config},
    job_context::JobContext,
    setup::protect::record::AdminLogin,
    sources::{SourceKind, Work},
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use holdfast_core::{Fault, JobId, Name, Result, SnapshotId, SourceRef, fault};
use holdfast_proto::v1::{CheckFinding, DrillRestoreWork, FilesSpec, SourceSpec};
use holdfast_restore::{
    RestoreError, RestoreOptions, Snapshot, StreamReader,
    replay::StreamReplay,
    restorer::{Report, RestoreJob, Restorer},
    undo::driver::{Prepared, Request, Undoer},
};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The counter that a test restore adds to its report if it did not compare the source's stream with the snapshot.
pub const STREAM_NOT_TESTED: &str = "stream_not_tested";

/// The backups, restores and tests of a source kind on an agent. Most kinds implement only [`Self::open`] and
/// [`Self::restorer`].
#[async_trait]
pub trait AgentDriver: Sync {
    /// The kind's sections of `agent.toml`.
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        Vec::new()
    }

    /// Validates the settings of a source.
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>>;

    /// Whether other hosts may write snapshots of this agent's source, if it has this kind.
    fn may_have_members(&self, _config: &Config, _source: &SourceRef) -> bool {
        false
    }

    /// Returns the restorer for a snapshot, or `None` if it is restored as plain files.
    fn restorer(&self, _request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        Ok(None)
    }

    /// Performs a restore that writes directly to its destination, without a restorer or a scratch directory. Returns
    /// the report and further findings, or `None` if the request needs a restorer.
    async fn restore_directly(
        &self,
        _request: &RestoreRequest<'_>,
        _options: &RestoreOptions,
    ) -> Result<Option<(Report, Vec<CheckFinding>)>> {
        Ok(None)
    }

    /// Whether a test restore of a kind with a stream should try to replay it after this snapshot.
    async fn may_replay(&self, _snapshot: &Snapshot) -> Result<bool> {
        Ok(true)
    }

    /// The earlier snapshot from which a test restore replays the stream, in order to compare the result with this one.
    async fn predecessor(&self, _snapshot: &Snapshot) -> Result<Option<SnapshotId>> {
        Ok(None)
    }

    /// Whether a replay into a directory needs the job's scratch directory, which [`scratch_name`] names.
    fn replays_in_scratch(&self) -> bool {
        false
    }

    /// Decides where a drill restores a snapshot.
    async fn drill_target(
        &self,
        _context: &JobContext,
        _snapshot: &Snapshot,
        _work: &DrillRestoreWork,
    ) -> Result<DrillTarget> {
        Ok(DrillTarget::Directory)
    }

    /// Removes what a plan's drill has restored to a [`DrillTarget::External`].
    async fn clean_up_drill(&self, _context: &JobContext, _plan: &Name) -> Result<()> {
        Ok(())
    }

    /// Returns the lookup of the directories whose changes start a backup of the source `name`. Nothing is looked up
    /// until the future is polled.
    fn watch<'c>(
        &self,
        _config: &'c Config,
        _name: &str,
        spec: &SourceSpec,
    ) -> Result<BoxFuture<'c, Result<Watched>>> {
        Err(cannot_watch(spec))
    }

    /// Returns the JSON settings without those that select no data, if there are such. Anomaly detection compares only
    /// backups for which they are equal.
    fn selecting_settings(&self, _settings: &str) -> Option<String> {
        None
    }

    /// Starts to undo what interrupted backups have left behind. The agent awaits the result before it runs any job.
    fn start(&self, _state_dir: &Path) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Lets a stopping agent wait for the cleanup of its cancelled backups.
    async fn stop(&self, _state_dir: &Path) {}

    /// Whether a source consists of directory trees, which can be read from a file system snapshot.
    fn reads_trees(&self) -> bool {
        false
    }

    /// The memory that must be available for each byte of a snapshot, if a server loads all of it.
    fn memory_factor(&self) -> u64 {
        0
    }

    /// The prefix of the trees with applications' files, which a test restores and checks after the restorer's test.
    fn tested_trees(&self) -> Option<String> {
        None
    }

    /// Set if an agent can undo the events of the kind in a running server.
    fn undo(&self) -> Option<&dyn AgentUndoer> {
        None
    }
}

/// The undos of a source kind on an agent. Their reports must contain no data, because the controllers store them.
#[async_trait]
pub trait AgentUndoer: Undoer {
    /// Whether `agent.toml` has a section with this name in whose server events can be undone.
    fn has_server(&self, config: &Config, section: &Name) -> bool;

    /// Logs in as an undo does. Blocks.
    fn try_login(&self, config: &Config, login: &UndoLogin) -> Result<()>;

    /// Prepares an undo without changing the server. The agent removes `job_dir` after the job.
    async fn prepare_job(
        &self,
        request: Request<'_>,
        config: &Config,
        login: &UndoLogin,
        job_dir: PathBuf,
    ) -> Result<Box<dyn Prepared>>;
}

/// The server and the login that the host's owner has allowed for undos. This is the format of the permission file.
#[derive(Serialize, Deserialize)]
pub struct UndoLogin {
    /// The name of the server's section in `agent.toml`.
    pub section: Name,
    /// The user that may write.
    pub login: AdminLogin,
}

impl UndoLogin {
    /// The error for a section that does not exist.
    pub fn no_section(&self) -> Fault {
        fault::invalid(format!(
            "this host has no such PostgreSQL or Redis source: {}",
            self.section
        ))
    }
}

/// A restore of one snapshot.
pub struct RestoreRequest<'r> {
    /// The job.
    pub context: &'r JobContext,
    /// The snapshot.
    pub snapshot: &'r Snapshot,
    /// The section of `agent.toml` for the running server to restore into; `None` for a directory.
    pub server: Option<&'r str>,
    /// The restore options of the kind, as JSON.
    pub options: &'r str,
    /// The streams of the source's journal, if the options have a `replay`.
    pub streams: Option<StreamReader>,
    /// In a test restore, the snapshot that [`AgentDriver::predecessor`] selects, if it still exists.
    pub predecessor: Option<Snapshot>,
}

impl RestoreRequest<'_> {
    /// The source of the snapshot.
    pub fn source(&self) -> &SourceRef {
        &self.snapshot.root().clear.source
    }
}

/// Loads a snapshot into a new PostgreSQL server in the job's directory, and leaves the server running.
pub type Loader = Box<dyn FnOnce(&mut RestoreJob<'_>) -> Result<Report, RestoreError> + Send>;

/// Where a drill restores a snapshot.
pub enum DrillTarget {
    /// The scratch directory, as in any restore into a directory.
    Directory,
    /// The same with the option `start`, if this host can run the server.
    Server {
        /// The name of the server in messages.
        product: &'static str,
        /// `Unsupported` if this host has no suitable server program.
        programs: Result<()>,
    },
    /// The scratch directory, and then a PostgreSQL server in it, which also receives the replayed changes.
    Loaded(Box<dyn FnOnce(Option<StreamReplay>) -> Loader + Send>),
    /// Another system, which this restorer writes to.
    External(Box<dyn Restorer>),
}

/// The directories of a source with `on_change`.
pub struct Watched {
    /// The directories, as the settings of a file source.
    pub files: FilesSpec,
    /// The directories that `agent.toml` allows for it.
    pub allow: Vec<PathBuf>,
}

/// The start of the name of a job's scratch directory.
pub const SCRATCH_PREFIX: &str = "test-";

/// The name of a job's directory below `scratch` in `agent.toml`. The agent creates and removes it.
pub fn scratch_name(job: JobId) -> String {
    format!("{SCRATCH_PREFIX}{job}")
}

/// The error for a kind that this agent cannot watch for changes.
pub fn cannot_watch(spec: &SourceSpec) -> Fault {
    fault::invalid(format!(
        "this agent cannot watch sources of kind {:?}; upgrade it",
        spec.kind
    ))
}
