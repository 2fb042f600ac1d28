//! The context of a running job: its configuration, cancellation flag, limits and progress.

mod trace;

use crate::{
    cancel::cancelled,
    config::Config,
    engine::Stats,
    lease::Outage,
    limits::JobLimits,
    setup::{Setups, coverage::HostSources},
    state::State,
};
use holdfast_core::{
    Fault, HostLimits, JobId, Result, SourceRef,
    fault::{self, Origin},
    limits,
};
use holdfast_net::client::{ClientTls, Connection, connect_pool_with_retries};
use holdfast_proto::v1::registration_service_client::RegistrationServiceClient;
use holdfast_proto::v1::{CheckFinding, JobOffer, JobProgress, JobResult};
use holdfast_restore::files::Aside;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use trace::JobTrace;

/// The number of connections for data transfer.
const DATA_CONNECTIONS: usize = 2;

/// The phase of a running job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// A database server is making the checkpoint with which its backup starts.
    Checkpoint,
    /// Data is being read and uploaded.
    Walk,
    /// The snapshot is being committed.
    Commit,
    /// Files are being restored.
    Restore,
    /// A restored database server is replaying its log.
    Recover,
    /// The restored data is being checked.
    Check,
    /// The job's temporary data is being removed.
    Clean,
    /// A command of a recovery plan is running.
    Run,
}

impl Phase {
    fn as_str(self) -> &'static str {
        match self {
            Self::Checkpoint => "checkpoint",
            Self::Walk => "walk",
            Self::Commit => "commit",
            Self::Restore => "restore",
            Self::Recover => "recover",
            Self::Check => "check",
            Self::Clean => "clean",
            Self::Run => "run",
        }
    }
}

/// Everything that a job needs while it runs.
pub struct JobContext {
    /// The job's ID.
    pub job: JobId,
    /// The number of this attempt.
    pub attempt: u32,
    /// The agent's state.
    pub state: Arc<State>,
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// The agent's TLS identity.
    pub tls: ClientTls,
    /// Set to cancel the job.
    pub cancel: Arc<AtomicBool>,
    /// How long the controllers have been unreachable. Hooks limit this time.
    pub outage: Outage,
    /// The job's resource limits, which may change while it runs.
    pub limits: Arc<JobLimits>,
    /// The job's statistics.
    pub stats: Arc<Stats>,
    /// The total bytes that a restore must write; 0 while unknown.
    pub bytes_total: Arc<AtomicU64>,
    /// The lock that a job holds while it uses the scratch directory.
    pub scratch_turn: Arc<tokio::sync::Mutex<()>>,
    /// The drivers that determine which data the other sources of this host cover. Without them, none is covered.
    pub setups: Setups,
    pub trace: JobTrace,
    /// Where a restore saves the files that it replaces.
    pub aside: Aside,
    phase: Mutex<Phase>,
    /// The progress that another process has reported, if that process runs the job.
    delegated_progress: Mutex<Option<JobProgress>>,
}

impl JobContext {
    /// Asks the controllers for this host's sources.
    pub async fn host_sources(&self) -> Result<HostSources> {
        let client = RegistrationServiceClient::new(self.connect_data().await?.swap_remove(0));
        let agent = self.state.membership.name.clone();
        let host = HostSources::request(&client, Arc::clone(&self.config), agent, self.setups).await?;
        self.outage.record(false);
        Ok(host)
    }

    /// Creates the context of a job that is starting.
    pub fn new(
        (job, attempt): (JobId, u32),
        state: Arc<State>,
        config: Arc<Config>,
        tls: ClientTls,
        limits: &HostLimits,
        scratch_turn: Arc<tokio::sync::Mutex<()>>,
    ) -> Self {
        Self {
            aside: Aside::new(config.state_dir.join("replaced")),
            job,
            attempt,
            state,
            config,
            tls,
            cancel: Arc::default(),
            outage: Outage::default(),
            limits: Arc::new(JobLimits::new(limits)),
            stats: Arc::default(),
            bytes_total: Arc::default(),
            scratch_turn,
            setups: &[],
            trace: JobTrace::default(),
            phase: Mutex::new(Phase::Walk),
            delegated_progress: Mutex::default(),
        }
    }

    /// Opens the connections for data transfer. A network fault is retried, and begins an [outage](Self::outage), which
    /// the caller ends once the controllers have answered a request.
    pub async fn connect_data(&self) -> Result<Vec<Connection>> {
        let on_fault = || self.outage.record(true);
        let pool = connect_pool_with_retries(&self.state.addresses, &self.tls, DATA_CONNECTIONS, on_fault);
        tokio::select! {
            pool = pool => Ok(pool?),
            () = self.cancelled() => Err(fault::interrupted("the job was cancelled")),
        }
    }

    /// Sets the phase that progress reports and the trace show.
    pub fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.trace.phase(phase.as_str());
    }

    /// Starts the job's trace under this agent's name.
    pub fn begin_trace(&self, span: &tracing::Span, offer: &JobOffer) {
        self.trace.begin(span, self.state.membership.name.as_str(), offer);
    }

    /// Whether a section with this `restore_from` accepts the snapshots of `source`. By default, it accepts those of
    /// this agent.
    pub fn accepts(&self, restore_from: Option<&[SourceRef]>, source: &SourceRef) -> bool {
        match restore_from {
            Some(sources) => sources.contains(source),
            None => source.agent == self.state.membership.name,
        }
    }

    /// Whether the job was cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.cancel.load(Ordering::Relaxed)
    }

    /// Waits until the job is cancelled.
    pub async fn cancelled(&self) {
        cancelled(&self.cancel).await;
    }

    /// Records the progress reported by another process that runs the job.
    pub fn set_delegated_progress(&self, progress: JobProgress) {
        *self.delegated_progress.lock() = Some(progress);
    }

    /// Returns the job's current progress.
    pub fn progress(&self) -> JobProgress {
        if let Some(delegated) = &*self.delegated_progress.lock() {
            return delegated.clone();
        }
        let progress = self.stats.progress();
        JobProgress {
            phase: self.phase.lock().as_str().into(),
            files_done: progress.files,
            bytes_done: progress.bytes,
            bytes_total: self.bytes_total.load(Ordering::Relaxed),
            bytes_sent: progress.sent,
            limits: Some(self.limits.in_force()),
        }
    }
}

/// How often progress is reported.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Builds the result of a successful job.
pub fn succeeded(findings: impl IntoIterator<Item = CheckFinding>) -> JobResult {
    JobResult {
        state: "succeeded".into(),
        findings: findings.into_iter().collect(),
        ..JobResult::default()
    }
}

/// Builds the result of a failed job.
pub fn failed(error: &Fault) -> JobResult {
    JobResult {
        state: "failed".into(),
        error_kind: error.kind.as_str().into(),
        error: error
            .message_with_hint()
            .chars()
            .take(limits::SLED_VALUE_MAX / 8)
            .collect(),
        ..JobResult::default()
    }
}

/// Converts a failure to reach the controllers into `Interrupted`. Such a failure is not a problem of the source, so the
/// job is retried.
pub fn or_interruption(error: Fault) -> Fault {
    if error.kind.is_transient() && error.origin == Origin::Local {
        fault::interrupted(error)
    } else {
        error
    }
}
