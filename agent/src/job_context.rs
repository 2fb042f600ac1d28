//! What a job has at hand while it runs, and how far it is.

mod trace;

use crate::{
    config::Config,
    engine::Stats,
    error::{AgentError, Result},
    limits::JobLimits,
    state::State,
};
use holdfast_core::{HasKind as _, HostLimits, JobId, limits};
use holdfast_net::client::{ClientTls, ConnectOptions, Connection, connect_pool};
use holdfast_proto::v1::{JobOffer, JobProgress, JobResult};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use trace::JobTrace;

/// How long a wait goes on before it is seen that the job was cancelled.
const CANCEL_LOOK: Duration = Duration::from_millis(100);
/// Connections for data.
const DATA_CONNECTIONS: usize = 2;

/// What a run is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// A database server makes the checkpoint that its backup begins with.
    Checkpoint,
    /// Reading and sending.
    Walk,
    /// Making it visible.
    Commit,
    /// Writing files.
    Restore,
    /// A server recovers.
    Recover,
    /// What was restored is looked at.
    Check,
    /// What was made for it is removed.
    Clean,
    /// A command of a recovery plan runs.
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

/// What a job needs to run.
pub struct JobContext {
    /// The job.
    pub job: JobId,
    /// Which attempt.
    pub attempt: u32,
    /// Our state.
    pub state: Arc<State>,
    /// Our configuration.
    pub config: Arc<Config>,
    /// Our certificate.
    pub tls: ClientTls,
    /// Set to stop.
    pub cancel: Arc<AtomicBool>,
    /// What it may take of this host; changes while it runs.
    pub limits: Arc<JobLimits>,
    /// Counters.
    pub stats: Arc<Stats>,
    /// Bytes that a restore has to write; 0 while unknown.
    pub bytes_total: Arc<AtomicU64>,
    /// Held by whoever works in the scratch directory.
    pub scratch_turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) trace: JobTrace,
    phase: Mutex<Phase>,
    /// What the process says that does the job, where that is another.
    shown: Mutex<Option<JobProgress>>,
}

impl JobContext {
    /// A job that begins.
    #[must_use]
    pub fn new(
        (job, attempt): (JobId, u32),
        state: Arc<State>,
        config: Arc<Config>,
        tls: ClientTls,
        limits: &HostLimits,
        scratch_turn: Arc<tokio::sync::Mutex<()>>,
    ) -> Self {
        Self {
            job,
            attempt,
            state,
            config,
            tls,
            cancel: Arc::default(),
            limits: Arc::new(JobLimits::new(limits)),
            stats: Arc::default(),
            bytes_total: Arc::default(),
            scratch_turn,
            trace: JobTrace::default(),
            phase: Mutex::new(Phase::Walk),
            shown: Mutex::default(),
        }
    }

    /// Connections for data.
    ///
    /// # Errors
    /// When no controller answers.
    pub async fn connect_data(&self) -> Result<Vec<Connection>> {
        let addresses = &self.state.addresses;
        Ok(connect_pool(addresses, &self.tls, &ConnectOptions::default(), DATA_CONNECTIONS).await?)
    }

    /// Says what is being done.
    pub fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.trace.phase(phase.as_str());
    }

    /// See [`JobTrace::begin`].
    pub(crate) fn begin_trace(&self, span: &tracing::Span, offer: &JobOffer) {
        self.trace.begin(span, self.state.membership.name.as_str(), offer);
    }

    /// Whether someone asked to stop.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.cancel.load(Ordering::Relaxed)
    }

    /// Returns when someone asked to stop.
    pub async fn cancelled(&self) {
        while !self.is_cancelled() {
            tokio::time::sleep(CANCEL_LOOK).await;
        }
    }

    /// Shows what another process says that does the job.
    pub(crate) fn show(&self, progress: JobProgress) {
        *self.shown.lock() = Some(progress);
    }

    /// How far it is.
    pub(crate) fn progress(&self) -> JobProgress {
        if let Some(shown) = &*self.shown.lock() {
            return shown.clone();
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

/// How often progress is told.
pub(crate) const PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// The result of a job that failed.
pub(crate) fn failed(error: &AgentError) -> JobResult {
    JobResult {
        state: "failed".into(),
        error_kind: error.kind().as_str().into(),
        error: error
            .to_string()
            .chars()
            .take(limits::SLED_VALUE_MAX / 8)
            .collect(),
        ..JobResult::default()
    }
}
