//! Runs restores in a separate process, so that the agent's own process needs no write access.
//!
//! The agent connects to a socket, systemd starts one process for each connection (holdfast-restore@.service), and the
//! agent sends it one job. That process reads agent.toml, the identity and the keys itself, so a request grants no
//! permissions. The restore stops when the agent closes the connection or its sending half.

pub(crate) mod protocol;

use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::{
    job_context::{JobContext, failed},
    state::Membership,
};
use holdfast_net::trace;
use holdfast_proto::v1::{
    JobOffer, JobProgress, JobResult, JobUpdate, Limits, SetLimits, job_offer, job_update,
};
use protocol::{JobRequest, Request, receive, send};
use rustix::fs::StatVfsMountFlags;
use std::{
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::net::{
    UnixStream,
    unix::{OwnedReadHalf, OwnedWriteHalf},
};

/// How often the job's limits are checked for changes.
const LIMITS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The client of the restore service.
#[derive(Debug, Clone)]
pub struct RestoreService {
    socket: PathBuf,
}

impl RestoreService {
    /// Creates a client for the service that listens on `socket`.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Runs a restore or an action of a recovery plan in the service. Returns `None` for other jobs, or if no service
    /// is listening and this process can write to the target itself.
    pub async fn carry_out(&self, context: &JobContext, offer: &JobOffer) -> Option<JobResult> {
        let target = target_of(context, offer)?;
        // Test restores run one at a time, regardless of which process runs them.
        let _turn = match offer.work {
            Some(job_offer::Work::TestRestore(_)) => tokio::select! {
                turn = context.scratch_turn.lock() => Some(turn),
                () = context.cancelled() => {
                    return Some(failed(&fault::interrupted("the job was cancelled")));
                }
            },
            _ => None,
        };
        let result = match self.connect(&target).await {
            Ok(Some(connection)) => delegate(connection, context, offer).await,
            Ok(None) => return None,
            Err(error) => Err(error),
        };
        Some(result.unwrap_or_else(|error| {
            tracing::warn!(%error, "the restore service failed");
            failed(&error)
        }))
    }

    /// Asks the service to remove the leftovers of earlier test restores from `scratch`. Returns `false` if no service
    /// is listening and this process can write there itself.
    pub async fn clear_scratch(&self, agent: &Membership, scratch: &Path) -> Result<bool> {
        let Some(connection) = self.connect(scratch).await? else {
            return Ok(false);
        };
        let job_request = JobRequest {
            agent: qualified_name(agent),
            ..JobRequest::default()
        };
        ask(connection, job_request).await.map(|()| true)
    }

    /// Has the service save the inventory of this host in the state directory.
    pub async fn save_inventory(&self, agent: &Membership) -> Result<()> {
        let connection = UnixStream::connect(&self.socket).await;
        let job_request = JobRequest {
            agent: qualified_name(agent),
            offer: None,
            saves_inventory: true,
        };
        ask(
            connection.map_err(fault::io_at("connect to", &self.socket))?,
            job_request,
        )
        .await
    }

    /// Connects to the service. Returns `None` if it is not listening and this process can write to `target` itself.
    async fn connect(&self, target: &Path) -> Result<Option<UnixStream>> {
        match UnixStream::connect(&self.socket).await {
            Ok(connection) => Ok(Some(connection)),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) =>
            {
                if is_read_only(target) {
                    return Err(fault::denied(format!(
                        "{} is read-only for the agent, and no restore service is listening at {}: run \
                         `systemctl start holdfast-restore.socket` on that host, and install that unit and \
                         holdfast-restore@.service if they are missing",
                        target.display(),
                        self.socket.display()
                    )));
                }
                Ok(None)
            }
            Err(error) => Err(fault::io_at("connect to", &self.socket)(error)),
        }
    }
}

/// Returns the path to which a job in the restore service writes. Returns `None` for jobs that the service does not
/// run, and for restores that will be rejected anyway.
pub(crate) fn target_of(context: &JobContext, offer: &JobOffer) -> Option<PathBuf> {
    match offer.work.as_ref()? {
        job_offer::Work::Restore(spec) => Some(PathBuf::from(&spec.target)),
        job_offer::Work::ClusterRestore(spec) => Some(PathBuf::from(&spec.target)),
        job_offer::Work::SourceRestore(spec) if spec.target.starts_with('/') => {
            Some(PathBuf::from(&spec.target))
        }
        job_offer::Work::Undo(work) => super::undo::target_of(&context.config, work),
        job_offer::Work::TestRestore(_)
        | job_offer::Work::DrillRestore(_)
        | job_offer::Work::DrillCleanup(_)
        | job_offer::Work::SourceRestore(_) => context.config.scratch.clone(),
        // Every action runs in the service: commands may write anywhere, and checks and preflights must see the host as
        // commands and restores do.
        job_offer::Work::Action(_) => Some("/".into()),
        job_offer::Work::Backup(_) | job_offer::Work::Check(_) => None,
    }
}

/// Whether the file system of `path`, or of its nearest existing ancestor, is read-only for this process.
fn is_read_only(path: &Path) -> bool {
    let found = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    found.is_some_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The name that identifies an agent in a request to the service.
pub(crate) fn qualified_name(agent: &Membership) -> String {
    format!("{}/{}", agent.cluster, agent.name)
}

/// Sends a request that is not a job, and waits for its result.
async fn ask(connection: UnixStream, job_request: JobRequest) -> Result<()> {
    let (mut input, mut output) = connection.into_split();
    send(&mut output, &Request::from(job_request)).await?;
    let result = await_result(&mut input, |_| {}).await?;
    if result.has_succeeded() {
        return Ok(());
    }
    let kind = ErrorKind::from_wire(&result.error_kind).unwrap_or(ErrorKind::Internal);
    Err(Fault::new(kind, result.error))
}

async fn delegate(connection: UnixStream, context: &JobContext, offer: &JobOffer) -> Result<JobResult> {
    let (mut input, mut output) = connection.into_split();
    let limits = context.limits.in_force().asked;
    let job_request = JobRequest {
        agent: qualified_name(&context.state.membership),
        offer: Some(JobOffer {
            trace_parent: trace::current_traceparent(),
            limits: limits.clone(),
            ..offer.clone()
        }),
        saves_inventory: false,
    };
    send(&mut output, &Request::from(job_request)).await?;
    tracing::info!("passed the job to the restore service");
    let result = tokio::select! {
        result = await_result(&mut input, |progress| context.set_delegated_progress(progress)) => result?,
        never = forward_limits_and_cancellation(output, context, limits) => match never {},
    };
    tracing::info!(
        state = result.state,
        error = result.error,
        "job done by the restore service"
    );
    Ok(result)
}

/// Forwards changed limits and the job's cancellation to the service.
async fn forward_limits_and_cancellation(
    mut output: OwnedWriteHalf,
    context: &JobContext,
    mut last_sent: Option<Limits>,
) -> Infallible {
    loop {
        tokio::select! {
            () = context.cancelled() => break,
            () = tokio::time::sleep(LIMITS_POLL_INTERVAL) => {}
        }
        let limits = context.limits.in_force().asked;
        if limits != last_sent {
            let request = Request {
                job: None,
                limits: Some(SetLimits {
                    job: context.job.as_bytes().to_vec().into(),
                    limits: limits.clone(),
                }),
            };
            // Ignore a failure: if the service has exited, the reading half detects it.
            let _ = send(&mut output, &request).await;
            last_sent = limits;
        }
    }
    // Closing the sending half cancels the restore. Its result can still be received.
    drop(output);
    std::future::pending().await
}

/// Reads updates until the result arrives. A process that exits without a result counts as interrupted.
pub(crate) async fn await_result(
    input: &mut OwnedReadHalf,
    on_progress: impl Fn(JobProgress),
) -> Result<JobResult> {
    while let Some(update) = receive::<JobUpdate>(input).await? {
        match update.what {
            Some(job_update::What::Progress(progress)) => on_progress(progress),
            Some(job_update::What::Result(result)) => return Ok(result),
            Some(job_update::What::Accepted(_)) | None => {}
        }
    }
    Err(fault::interrupted(
        "the restore process exited without a result; check `journalctl -u 'holdfast-restore@*'` on that host, \
         and repeat the restore with --in-place to resume",
    ))
}

impl From<JobRequest> for Request {
    fn from(job_request: JobRequest) -> Self {
        Self {
            job: Some(job_request),
            limits: None,
        }
    }
}
