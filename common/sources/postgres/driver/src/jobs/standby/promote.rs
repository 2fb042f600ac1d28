//! Promotes a standby, unless its old primary may still accept writes or it has other obstacles.

use super::{obstacles::Obstacles, replica::Replica};
use crate::{
    config::StandbyConfig,
    restore::{self as postgres, DataDir, Network},
};
use holdfast_core::{Code, ErrorKind, Fault, Result, fault};
use holdfast_engine::{
    blocking::blocking,
    job_context::{JobContext, Phase},
    sources,
};
use holdfast_process::RunAs;
use holdfast_proto::v1::{ClusterReport, JobResult, Recovered, StartedServer};
use std::{
    path::PathBuf,
    process::Output,
    time::{Duration, Instant},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long the old primary may remain in an unknown state, as it does while it shuts down.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The old primary is checked again if the checks after it take longer than this. Checking a silent host takes up to
/// two connection timeouts, so it is not repeated in every failover.
const PRIMARY_CHECK_AGE_MAX: Duration = Duration::from_secs(2);
/// Timeout for one run of a PostgreSQL program.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT_SECONDS: &str = "5";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The exit status of `pg_isready` if the server does not respond.
const NO_RESPONSE: i32 = 2;
/// The exit status of `pg_isready` if the connection string is invalid.
const NO_ATTEMPT: i32 = 3;
/// Maximum size of the `PG_VERSION` file.
const VERSION_MAX: usize = 16;

/// Promotes the standby, waits until it accepts writes, and reports the last replayed commit.
pub async fn run(
    context: &JobContext,
    section: &StandbyConfig,
    force: bool,
    timeout: Option<Duration>,
) -> Result<JobResult> {
    context.set_phase(Phase::Recover);
    let promotion = tokio::time::timeout(
        timeout.unwrap_or(DEFAULT_TIMEOUT),
        promote(context, section, force),
    );
    tokio::select! {
        biased;
        () = context.cancelled() => Err(fault::interrupted("the job was cancelled; a promotion that has begun continues")),
        finished = promotion => finished.unwrap_or_else(|_| {
            let message = "the standby does not accept writes yet; a promotion that has begun continues";
            Err(fault::timeout(message))
        }),
    }
}

/// Fails if the promotion would be refused even after the old primary has stopped. Returns warnings.
pub async fn preflight(context: &JobContext, section: &StandbyConfig, force: bool) -> Result<Vec<String>> {
    let programs = Programs::find(section).await?;
    let replica = Replica::query(section).await?;
    let obstacles = Obstacles::find(context, section, &replica).await?;
    let mut warnings = Vec::new();
    match obstacles.describe() {
        Some(reason) if !force => return Err(fault::conflict(reason)),
        overridden => warnings.extend(overridden),
    }
    warnings.extend(obstacles.archive_warning.map(|finding| finding.why));
    if !force {
        // This fails if the connection string is invalid.
        programs.is_unresponsive(&section.primary).await?;
    }
    if !replica.is_streaming {
        warnings.push("the standby is not streaming, so it may lack recent commits".into());
    }
    Ok(warnings)
}

async fn promote(context: &JobContext, section: &StandbyConfig, force: bool) -> Result<JobResult> {
    let programs = Programs::find(section).await?;
    if !force && Replica::query(section).await?.is_standby {
        refuse_live_primary(section, &programs).await?;
    }
    let primary_checked_at = Instant::now();
    let before = Replica::query(section).await?;
    let obstacles = Obstacles::find(context, section, &before).await?;
    if let Some(reason) = obstacles.describe()
        && !force
    {
        let message = format!("the standby was not promoted: {reason}. To promote it anyway, use --force");
        return Err(fault::conflict(message));
    }
    // A network fault delays the comparison with the archive, and the primary may return when that fault ends.
    if !force && primary_checked_at.elapsed() > PRIMARY_CHECK_AGE_MAX {
        refuse_live_primary(section, &programs).await?;
    }
    // A cancellation may end that comparison, which is only a warning, before `run` notices it.
    if context.is_cancelled() {
        let message = "the job was cancelled; the standby was not promoted";
        return Err(fault::interrupted(message));
    }
    let pgdata = format!("--pgdata={}", section.data_dir.display());
    let output = programs.run("pg_ctl", &["promote", "--no-wait", &pgdata]).await?;
    if !output.status.success() {
        let reason = holdfast_core::escape(String::from_utf8_lossy(&output.stderr).trim());
        return Err(Fault::new(
            ErrorKind::Io,
            format!("cannot promote the standby: {reason}"),
        ));
    }
    let mut after = before.clone();
    // The query that first sees the end of recovery may have begun as a read-only transaction. Query once more before
    // concluding that the server is read-only.
    let mut has_recovery_ended = false;
    while !after.accepts_writes {
        if has_recovery_ended {
            let message = "the server is promoted but read-only; turn default_transaction_read_only off";
            return Err(fault::conflict(message));
        }
        has_recovery_ended = !after.is_standby;
        tokio::time::sleep(POLL_INTERVAL).await;
        after = Replica::query(section).await.map_err(|error| {
            let message = format!(
                "the server stopped responding during the promotion and may have shut down; see its log, which is \
                 holdfast-start.log in {} if a plan started it ({error})",
                section.data_dir.display()
            );
            Fault::new(ErrorKind::Io, message)
        })?;
    }
    Ok(report(section, &before, after, obstacles))
}

/// Builds the job's result from the server's state before and after the promotion.
fn report(section: &StandbyConfig, before: &Replica, after: Replica, obstacles: Obstacles) -> JobResult {
    let dir = section.data_dir.display().to_string();
    let summary = format!("promoted the standby in {dir}");
    let replayed_until = after.last_commit_at.unwrap_or_default().max(before.checkpoint_at);
    let recovered = Recovered {
        lsn: after.replayed.unwrap_or_default(),
        last_commit_at: replayed_until.saturating_sub(obstacles.clock_lead),
        ..Recovered::default()
    };
    JobResult {
        state: "succeeded".into(),
        findings: sources::findings(Code::Result, vec![summary])
            .chain(obstacles.reasons)
            .chain(obstacles.archive_warning)
            .collect(),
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

/// Fails if the old primary may still accept writes. It counts as stopped only if it does not respond at all, or if it
/// is now a standby that follows no server.
async fn refuse_live_primary(section: &StandbyConfig, programs: &Programs) -> Result<()> {
    let login = format!("--dbname={} replication=true", section.primary);
    let started = Instant::now();
    let reason = loop {
        let replica = Replica::query(section).await?;
        let possible_reason = if programs.is_unresponsive(&section.primary).await? {
            // The `primary` setting may be out of date, or wrong if the standby was built by hand. Also require that
            // the server from which the standby really streams is silent, and that no more WAL arrives.
            let is_sender_unresponsive = match &replica.sender {
                Some(sender) => programs.is_unresponsive(sender).await?,
                None => true,
            };
            tokio::time::sleep(POLL_INTERVAL).await;
            if is_sender_unresponsive && Replica::query(section).await?.received == replica.received {
                return Ok(());
            }
            "`primary` in agent.toml does not respond, but the standby still streams from a running server"
        } else {
            // `-XAtw` ignores `.psqlrc`, prints bare values and never prompts for a password.
            let arguments = ["-XAtw", "--command=SHOW in_hot_standby", &login];
            match programs.run("psql", &arguments).await?.stdout.trim_ascii() {
                b"on" => match programs.count_wal_receivers(&section.primary).await?.trim_ascii() {
                    b"0" => return Ok(()),
                    b"1" => {
                        "`primary` in agent.toml is a standby of a running server, which may accept writes"
                    }
                    _ => "`primary` in agent.toml is a standby, and its own primary may accept writes",
                },
                b"off" => break "the old primary still accepts writes",
                _ => "the old primary responds and may accept writes",
            }
        };
        if started.elapsed() > UNKNOWN_TIMEOUT {
            break possible_reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let message = format!("the standby was not promoted: {reason}; stop it first, or use --force");
    Err(fault::conflict(message))
}

/// Whether the `primary` setting reaches a writable server of the same PostgreSQL cluster on an earlier timeline. The
/// identity is compared because the address may have moved to another server.
pub async fn is_old_primary_running(section: &StandbyConfig, promoted: &Replica) -> Result<bool> {
    let login = format!("--dbname={} replication=true", section.primary);
    let arguments = [
        "-XAtw",
        "--command=IDENTIFY_SYSTEM",
        "--command=SHOW in_hot_standby",
        &login,
    ];
    let output = Programs::find(section).await?.run("psql", &arguments).await?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    // `IDENTIFY_SYSTEM` prints the system identifier and the timeline in its first two columns.
    let mut identity = lines.next().unwrap_or_default().split('|');
    let is_same_cluster = identity.next() == Some(&promoted.system_id.to_string());
    let timeline = identity.next().and_then(|text| text.parse::<u32>().ok());
    Ok(is_same_cluster && timeline.is_some() && timeline < promoted.timeline && lines.next() == Some("off"))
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
                fault::invalid(format!(
                    "{} holds no cluster; build the standby first",
                    path.display()
                ))
            };
            if !path.exists() {
                return Err(not_built());
            }
            let data = DataDir::open(&path)?;
            let version = data.read("PG_VERSION", VERSION_MAX)?;
            let major = version.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse().ok());
            let owner = data.owner();
            let dir = installed_programs_dir(major.ok_or_else(not_built)?, owner)?;
            Ok(Self { dir, owner })
        })
        .await
    }

    /// Whether no server responds at `connection`. A rejected login counts as a response.
    async fn is_unresponsive(&self, connection: &str) -> Result<bool> {
        // Connect without TLS, so that a certificate error is not mistaken for a missing response. Since the connection
        // is unencrypted, send no password.
        let mut server =
            format!("--dbname={connection} sslmode=disable sslrootcert='' passfile=/nonexistent");
        // Direct negotiation requires TLS, and libpq before version 17 rejects the keyword.
        if connection.contains("sslnegotiation") {
            server += " sslnegotiation=postgres";
        }
        let timeout = format!("--timeout={CONNECT_TIMEOUT_SECONDS}");
        let output = self.run("pg_isready", &[&timeout, &server]).await?;
        if output.status.code() == Some(NO_ATTEMPT) {
            return Err(fault::invalid(
                "pg_isready rejects the connection string of the primary; correct `primary` in agent.toml",
            ));
        }
        Ok(output.status.code() == Some(NO_RESPONSE))
    }

    /// The number of a standby's connected WAL receivers, as text; empty if it cannot be queried.
    async fn count_wal_receivers(&self, connection: &str) -> Result<Vec<u8>> {
        let query = "--command=SELECT count(*) FROM pg_catalog.pg_stat_wal_receiver";
        // A cluster may lack the database `postgres`.
        for database in ["postgres", "template1"] {
            // The value of `--dbname` is a connection string, in which the first `dbname` is only a default.
            let login = format!("--dbname=dbname={database} {connection} replication=false");
            let output = self.run("psql", &["-XAtw", query, &login]).await?;
            if output.status.success() {
                return Ok(output.stdout);
            }
        }
        Ok(Vec::new())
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
        output.map_err(fault::io_at("run", &program))
    }
}

/// Returns the directory with the programs of a major version. Blocks.
pub fn installed_programs_dir(major: u32, owner: RunAs) -> Result<PathBuf> {
    let dir = postgres::programs(major, owner);
    dir.filter(|dir| ["psql", "pg_isready"].iter().all(|name| dir.join(name).is_file()))
        .ok_or_else(|| {
            fault::invalid(format!(
                "the server and client programs of PostgreSQL {major} were not found; install them"
            ))
        })
}
