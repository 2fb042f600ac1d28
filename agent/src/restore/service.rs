//! Restores in a process of their own, so that the agent's own needs no right to write.
//!
//! The agent connects to a socket, for each connection systemd starts a process (holdfast-restore@.service), and the agent hands
//! it one job. That process reads agent.toml, identity and keys itself: what the agent says is an order, not a permission. The
//! connection stands for the agent: once it is closed, or only the agent's half of it, the restore stops.

pub(crate) mod protocol;

use crate::{
    error::{AgentError, Result},
    job_context::{JobContext, failed},
    state::Membership,
};
use holdfast_core::ErrorKind;
use holdfast_net::{Fault, trace};
use holdfast_proto::v1::{
    JobOffer, JobProgress, JobResult, JobUpdate, Limits, SetLimits, job_offer, job_update,
};
use protocol::{Order, Request, receive, send};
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

/// How often it is looked whether a job's limits were set anew.
const LIMITS_LOOK: Duration = Duration::from_millis(500);

/// Where restores are handed over.
#[derive(Debug, Clone)]
pub struct RestoreService {
    socket: PathBuf,
}

impl RestoreService {
    /// The one that listens at a socket.
    #[must_use]
    pub fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Has a restore done there. None for other jobs, and where nobody listens although this process may write itself.
    pub async fn carry_out(&self, context: &JobContext, offer: &JobOffer) -> Option<JobResult> {
        let target = target_of(context, offer)?;
        // Test restores one at a time, whichever process does them.
        let _turn = match offer.work {
            Some(job_offer::Work::TestRestore(_) | job_offer::Work::SourceTestRestore(_)) => tokio::select! {
                turn = context.scratch_turn.lock() => Some(turn),
                () = context.cancelled() => {
                    return Some(failed(&AgentError::Interrupted("the job was cancelled".into())));
                }
            },
            _ => None,
        };
        let done = match self.connect(&target).await {
            Ok(Some(connection)) => hand_over(connection, context, offer).await,
            Ok(None) => return None,
            Err(error) => Err(error),
        };
        Some(done.unwrap_or_else(|error| {
            tracing::warn!(%error, "the restore service failed");
            failed(&error)
        }))
    }

    /// Has it removed what earlier test restores left below `scratch`. Says whether that is done with: not where nobody listens
    /// although this process may write itself.
    ///
    /// # Errors
    /// When it could not be removed, or nobody can be asked.
    pub async fn clear_scratch(&self, agent: &Membership, scratch: &Path) -> Result<bool> {
        let Some(connection) = self.connect(scratch).await? else {
            return Ok(false);
        };
        let (mut input, mut output) = connection.into_split();
        let order = Order {
            agent: name_of(agent),
            offer: None,
        };
        send(&mut output, &Request::from(order)).await?;
        let result = await_result(&mut input, |_| {}).await?;
        match ErrorKind::from_wire(&result.error_kind) {
            _ if result.state == "succeeded" => Ok(true),
            kind => Err(AgentError::Remote(Fault::new(
                kind.unwrap_or(ErrorKind::Internal),
                result.error,
            ))),
        }
    }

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
                    return Err(AgentError::NotAllowed(format!(
                        "{} is read-only for the agent, and no restore service is listening at {}: run \
                         `systemctl start holdfast-restore.socket` on that host, and install that unit and \
                         holdfast-restore@.service if they are missing",
                        target.display(),
                        self.socket.display()
                    )));
                }
                Ok(None)
            }
            Err(error) => Err(AgentError::io("connect to", &self.socket)(error)),
        }
    }
}

/// Where a restore writes; none for other jobs, and for those that are refused anyway.
pub(crate) fn target_of(context: &JobContext, offer: &JobOffer) -> Option<PathBuf> {
    match offer.work.as_ref()? {
        job_offer::Work::Restore(spec) | job_offer::Work::RestoreWithOptions(spec) => {
            Some(PathBuf::from(&spec.target))
        }
        job_offer::Work::ClusterRestore(spec) => Some(PathBuf::from(&spec.target)),
        job_offer::Work::SourceRestore(spec) if spec.target.starts_with('/') => {
            Some(PathBuf::from(&spec.target))
        }
        job_offer::Work::TestRestore(_)
        | job_offer::Work::SourceTestRestore(_)
        | job_offer::Work::DrillRestore(_)
        | job_offer::Work::DrillCleanup(_)
        | job_offer::Work::SourceRestore(_) => context.config.scratch.clone(),
        // Commands may write anywhere, and checks and preflights must see the host as commands and restores do.
        job_offer::Work::Action(_) => Some("/".into()),
        job_offer::Work::Backup(_) | job_offer::Work::Check(_) => None,
    }
}

/// Whether this process sees the file system of a path, as far as that exists, as read-only.
fn is_read_only(path: &Path) -> bool {
    let found = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    found.is_some_and(|about| about.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// An agent as orders name it.
pub(crate) fn name_of(agent: &Membership) -> String {
    format!("{}/{}", agent.cluster, agent.name)
}

async fn hand_over(connection: UnixStream, context: &JobContext, offer: &JobOffer) -> Result<JobResult> {
    let (mut input, mut output) = connection.into_split();
    let limits = context.limits.in_force().asked;
    let order = Order {
        agent: name_of(&context.state.membership),
        offer: Some(JobOffer {
            trace_parent: trace::current_traceparent(),
            limits: limits.clone(),
            ..offer.clone()
        }),
    };
    send(&mut output, &Request::from(order)).await?;
    tracing::info!("passed the job to the restore service");
    let result = tokio::select! {
        result = await_result(&mut input, |progress| context.show(progress)) => result?,
        never = steer(output, context, limits) => match never {},
    };
    tracing::info!(
        state = result.state,
        error = result.error,
        "job done by the restore service"
    );
    Ok(result)
}

/// Passes on new limits, and that the job was cancelled.
async fn steer(mut output: OwnedWriteHalf, context: &JobContext, mut told: Option<Limits>) -> Infallible {
    loop {
        tokio::select! {
            () = context.cancelled() => break,
            () = tokio::time::sleep(LIMITS_LOOK) => {}
        }
        let limits = context.limits.in_force().asked;
        if limits != told {
            let request = Request {
                order: None,
                limits: Some(SetLimits {
                    job: context.job.as_bytes().to_vec().into(),
                    limits: limits.clone(),
                }),
            };
            // Whoever does not listen any more says so by ending.
            let _ = send(&mut output, &request).await;
            told = limits;
        }
    }
    // This half is closed; what became of the restore is still heard.
    drop(output);
    std::future::pending().await
}

/// Listens to the end. A process that ends without a result has not finished.
pub(crate) async fn await_result(input: &mut OwnedReadHalf, show: impl Fn(JobProgress)) -> Result<JobResult> {
    while let Some(update) = receive::<JobUpdate>(input).await? {
        match update.what {
            Some(job_update::What::Progress(progress)) => show(progress),
            Some(job_update::What::Result(result)) => return Ok(result),
            Some(job_update::What::Accepted(_)) | None => {}
        }
    }
    Err(AgentError::Interrupted(
        "the restore process exited without a result; check `journalctl -u 'holdfast-restore@*'` on that host, \
         and repeat the restore with --in-place to resume"
            .into(),
    ))
}

impl From<Order> for Request {
    fn from(order: Order) -> Self {
        Self {
            order: Some(order),
            limits: None,
        }
    }
}
