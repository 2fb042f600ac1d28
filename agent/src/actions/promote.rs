//! Promotes a standby, unless its old primary may still accept writes.

use super::{config::StandbyConfig, replica::Replica};
use crate::{
    error::{AgentError, Result},
    jobs::{JobContext, Phase},
    restore_job::explained,
    sources,
    test_restore::blocking,
};
use holdfast_core::ErrorKind;
use holdfast_net::Fault;
use holdfast_proto::v1::{ClusterReport, JobResult, Recovered, StartedServer};
use holdfast_restore::postgres::{self, DataDir, Network, RunAs};
use std::{
    path::PathBuf,
    process::Output,
    time::{Duration, Instant},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long the old primary may remain in an unknown state, as it does while it shuts down.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for one run of a PostgreSQL program.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT_SECONDS: &str = "5";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The exit status of `pg_isready` if the server does not respond.
const NO_RESPONSE: i32 = 2;
/// The longest `PG_VERSION` file.
const VERSION_MAX: usize = 16;

/// Waits until the server accepts writes, and reports the last replayed commit.
pub(super) async fn run(
    context: &JobContext,
    section: &StandbyConfig,
    force: bool,
    timeout: Option<Duration>,
) -> Result<JobResult> {
    context.set_phase(Phase::Recover);
    let promotion = tokio::time::timeout(timeout.unwrap_or(DEFAULT_TIMEOUT), promote(section, force));
    tokio::select! {
        biased;
        () = context.cancelled() => Err(AgentError::Interrupted(
            "the job was cancelled; a promotion that has begun continues".into(),
        )),
        finished = promotion => finished.unwrap_or_else(|_| {
            let message = "the standby does not accept writes yet; a promotion that has begun continues";
            Err(Fault::new(ErrorKind::Timeout, message).into())
        }),
    }
}

/// Fails if the standby could not be promoted. The old primary is not examined.
pub(super) async fn preflight(section: &StandbyConfig) -> Result<()> {
    Programs::find(section).await?;
    Replica::query(section).await.map(drop)
}

async fn promote(section: &StandbyConfig, force: bool) -> Result<JobResult> {
    let programs = Programs::find(section).await?;
    if !force {
        refuse_live_primary(section, &programs).await?;
    }
    let before = Replica::query(section).await?;
    let mut after = before.clone();
    if before.is_standby {
        let pgdata = format!("--pgdata={}", section.data_dir.display());
        let output = programs.run("pg_ctl", &["promote", "--no-wait", &pgdata]).await?;
        if !output.status.success() {
            let reason = holdfast_core::escape(String::from_utf8_lossy(&output.stderr).trim());
            return Err(Fault::new(ErrorKind::Io, format!("cannot promote the standby: {reason}")).into());
        }
    }
    // The transaction that first sees the end of recovery may have begun as read-only, so it is queried once more.
    let mut has_ended = false;
    while !after.accepts_writes {
        if has_ended {
            let message = "the server is promoted but read-only; turn default_transaction_read_only off";
            return Err(Fault::new(ErrorKind::Conflict, message).into());
        }
        has_ended = !after.is_standby;
        tokio::time::sleep(POLL_INTERVAL).await;
        after = Replica::query(section).await?;
    }
    Ok(report(section, &before, after))
}

fn report(section: &StandbyConfig, before: &Replica, after: Replica) -> JobResult {
    let dir = section.data_dir.display().to_string();
    let mut summary = if before.is_standby {
        format!("promoted the standby in {dir}")
    } else {
        format!("the server in {dir} was already promoted")
    };
    if after.is_synchronous {
        summary += "; synchronous_standby_names is set, so commits wait until a standby connects";
    }
    let checkpoint_at = before.is_standby.then_some(before.checkpoint_at);
    let recovered = Recovered {
        lsn: after.replayed.unwrap_or_default(),
        last_commit_at: after.last_commit_at.max(checkpoint_at).unwrap_or_default(),
        ..Recovered::default()
    };
    JobResult {
        state: "succeeded".into(),
        findings: sources::findings("result", vec![summary]).collect(),
        cluster: Some(ClusterReport {
            dir,
            complete: true,
            server: Some(StartedServer {
                state: "ready".into(),
                recovered: Some(recovered),
                log: String::new(),
            }),
            ..ClusterReport::default()
        }),
        ..JobResult::default()
    }
}

/// Succeeds only if the old primary does not respond at all, or reports that it is a standby.
async fn refuse_live_primary(section: &StandbyConfig, programs: &Programs) -> Result<()> {
    let login = format!("--dbname={} replication=true", section.primary);
    let started = Instant::now();
    let reason = loop {
        let replica = Replica::query(section).await?;
        let doubt = if programs.is_silent(&section.primary).await? {
            // `primary` may be out of date, or may contain a mistake if the standby was built by hand.
            let is_sender_silent = match &replica.sender {
                Some(sender) => programs.is_silent(sender).await?,
                None => true,
            };
            tokio::time::sleep(POLL_INTERVAL).await;
            if is_sender_silent && Replica::query(section).await?.received == replica.received {
                return Ok(());
            }
            "`primary` in agent.toml does not respond, but the standby still streams from a running server"
        } else {
            let arguments = ["-XAtw", "--command=SHOW in_hot_standby", &login];
            match programs.run("psql", &arguments).await?.stdout.trim_ascii() {
                b"on" => return Ok(()),
                b"off" => break "the old primary still accepts writes",
                _ => "the old primary responds and may accept writes",
            }
        };
        if started.elapsed() > UNKNOWN_TIMEOUT {
            break doubt;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let message = format!("the standby was not promoted: {reason}; stop it first, or use --force");
    Err(Fault::new(ErrorKind::Conflict, message).into())
}

/// The PostgreSQL programs of the standby's version, which run as the owner of its data directory.
struct Programs {
    dir: PathBuf,
    owner: RunAs,
}

impl Programs {
    async fn find(section: &StandbyConfig) -> Result<Self> {
        let path = section.data_dir.clone();
        blocking(move || {
            let not_built = || {
                AgentError::Invalid(format!(
                    "{} holds no cluster; build the standby first",
                    path.display()
                ))
            };
            if !path.exists() {
                return Err(not_built());
            }
            let data = DataDir::open(&path).map_err(explained)?;
            let version = data.read("PG_VERSION", VERSION_MAX).map_err(explained)?;
            let major = version.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse().ok());
            let owner = data.owner();
            let dir = installed(major.ok_or_else(not_built)?, owner)?;
            Ok(Self { dir, owner })
        })
        .await
    }

    /// Whether no server responds. A rejected login is a response.
    async fn is_silent(&self, connection: &str) -> Result<bool> {
        // Without TLS, so that a certificate error cannot pass for silence, and therefore without a password.
        let server = format!("--dbname={connection} sslmode=disable sslrootcert='' passfile=/nonexistent");
        let timeout = format!("--timeout={CONNECT_TIMEOUT_SECONDS}");
        let output = self.run("pg_isready", &[&timeout, &server]).await?;
        Ok(output.status.code() == Some(NO_RESPONSE))
    }

    async fn run(&self, name: &str, arguments: &[&str]) -> Result<Output> {
        let program = self.dir.join(name);
        let mut command = tokio::process::Command::from(self.owner.command(&program, Network::Shared));
        command.args(arguments).current_dir("/").kill_on_drop(true);
        command
            .env_clear()
            .env("PGCONNECT_TIMEOUT", CONNECT_TIMEOUT_SECONDS);
        let finished = tokio::time::timeout(PROGRAM_TIMEOUT, command.output()).await;
        let output = finished.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
        output.map_err(AgentError::io("run", &program))
    }
}

/// The directory with the programs of a major version. It blocks.
pub(super) fn installed(major: u32, owner: RunAs) -> Result<PathBuf> {
    let dir = postgres::programs(major, owner);
    dir.filter(|dir| ["psql", "pg_isready"].iter().all(|name| dir.join(name).is_file()))
        .ok_or_else(|| {
            AgentError::Invalid(format!(
                "the server and client programs of PostgreSQL {major} were not found; install them"
            ))
        })
}
