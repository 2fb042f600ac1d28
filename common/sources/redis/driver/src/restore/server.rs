//! Starts a server on restored files and waits until it has loaded them.

use super::{
    modules::MODULES_REMEDY,
    program::{Program, list},
};
use holdfast_core::ErrorKind;
use holdfast_process::{Network, RunAs};
use holdfast_redis::{Connection, Info, RedisError, isolation, manifest::ShardManifest};
use holdfast_restore::{RestoreError, Result, owned_dir::Dir};
use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::{fs::FileExt as _, process::CommandExt as _},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// The server's Unix socket, in its data directory.
pub(super) const SOCKET: &str = "redis.sock";
const SOCKET_ARGUMENTS: [&str; 6] = [
    "--unixsocket",
    SOCKET,
    "--unixsocketperm",
    "700",
    "--daemonize",
    "no",
];
/// The server's log, in its data directory.
pub(super) const LOG: &str = "holdfast-start.log";
/// Limit for loading a data set.
const LOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Limit for creating the socket, which precedes loading.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Limit for starting a server without data.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of log bytes that are searched for the cause of a failure.
const LOG_MAX: usize = 16 << 10;
/// Log messages with which a server rejects its data, in lower case.
const CORRUPTION_MESSAGES: [&str; 5] = [
    "internal error in rdb reading",
    "wrong rdb checksum",
    "bad file format",
    "unexpected end of file",
    "duplicated key",
];

/// Why a server is started.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'p> {
    /// To read or convert the files of a snapshot. It has no network.
    Temporary,
    /// For the operator, with additional arguments.
    Service(&'p [String]),
}

/// A server that has loaded its data. Dropping it kills the process.
pub(super) struct Server {
    process: Process,
    pub connection: Connection,
    pub keys: u64,
    /// Keys of the snapshot that the server has already discarded.
    pub expired_keys: u64,
}

impl Server {
    pub fn start(
        program: &Program,
        dir: &Dir,
        shard: &ShardManifest,
        databases: u32,
        purpose: Purpose<'_>,
        cancel: &Arc<AtomicBool>,
    ) -> Result<Self> {
        dir.remove(SOCKET)?;
        dir.remove(LOG)?;
        let log = dir.create_file(LOG, program.account)?;
        let output = || log.try_clone().map_err(dir.error("open", LOG));
        let (mut command, network) = command(program, shard, databases, purpose);
        command
            .current_dir(dir.entry(""))
            .stdout(output()?)
            .stderr(output()?);
        let child = network.spawn(&mut command).map_err(start_error(program))?;
        let mut process = Process(Some(child));
        let Some((connection, info)) =
            process.wait_until_loaded(dir, LISTEN_TIMEOUT, LOAD_TIMEOUT, cancel)?
        else {
            return Err(load_failure(program, shard, &log, false));
        };
        // A server logs and skips the AOF commands that fail.
        if info.number("unexpected_error_replies") > 0 {
            return Err(load_failure(program, shard, &log, true));
        }
        Ok(Self {
            process,
            connection,
            keys: info.keys(),
            expired_keys: info
                .number("rdb_last_load_keys_expired")
                .saturating_add(info.number("expired_keys")),
        })
    }

    /// The modules that a program loads. It runs as this process's user, because it loads no data and the agent's sandbox
    /// does not permit another.
    pub fn probe_modules(program: &Program, dir: &Dir, cancel: &Arc<AtomicBool>) -> Result<BTreeSet<String>> {
        let mut command = Command::new(&program.path);
        for name in holdfast_core::OWN_ENVIRONMENT {
            command.env_remove(name);
        }
        let child = command
            .env("LC_ALL", "C")
            .args(["--port", "0", "--save", ""])
            .args(SOCKET_ARGUMENTS)
            .current_dir(dir.entry(""))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(start_error(program))?;
        let loaded = Process(Some(child)).wait_until_loaded(dir, PROBE_TIMEOUT, PROBE_TIMEOUT, cancel)?;
        loaded.map(|(_, info)| info.modules()).ok_or_else(|| {
            let message = format!("{} exited during its start", program.path.display());
            RedisError::new(ErrorKind::Unavailable, message).into()
        })
    }

    /// Leaves the server running.
    pub fn detach(mut self) {
        if let Some(mut child) = self.process.0.take() {
            // The agent outlives the server, so a thread reaps it. If the thread cannot start, the only consequence is
            // a zombie.
            let _ = std::thread::Builder::new().spawn(move || child.wait());
        }
    }
}

fn start_error(program: &Program) -> impl FnOnce(std::io::Error) -> RestoreError {
    |source| RestoreError::io("start", program.path.display().to_string(), source)
}

fn command(
    program: &Program,
    shard: &ShardManifest,
    databases: u32,
    purpose: Purpose<'_>,
) -> (Command, Network) {
    let account = program.account.unwrap_or(RunAs::current());
    let network = match purpose {
        Purpose::Temporary => account.strictest_network(),
        _ => Network::Shared,
    };
    let mut command = account.command(&program.path, network);
    // A server exits if the inherited locale is not installed.
    command.env("LC_ALL", "C");
    // The restored server has no password, so by default it opens no TCP port.
    command.args(isolation::isolating_arguments());
    command.args(["--databases", &databases.to_string()]);
    match purpose {
        Purpose::Temporary => command
            .args(["--appendonly", if shard.aof_parts > 0 { "yes" } else { "no" }])
            .args(["--save", "", "--auto-aof-rewrite-percentage", "0"])
            .args(["--aof-load-truncated", "no", "--sanitize-dump-payload", "yes"]),
        Purpose::Service(arguments) => command.args(arguments).process_group(0),
    };
    command.args(SOCKET_ARGUMENTS);
    (command, network)
}

/// A server process, which is killed on drop. `None` after `Server::detach`.
struct Process(Option<Child>);

impl Process {
    /// Waits until the server has loaded its data, and returns a connection and its `INFO`. Returns `None` if the
    /// server exits.
    fn wait_until_loaded(
        &mut self,
        dir: &Dir,
        listen_timeout: Duration,
        load_timeout: Duration,
        cancel: &Arc<AtomicBool>,
    ) -> Result<Option<(Connection, Info)>> {
        let (started, mut timeout) = (Instant::now(), listen_timeout);
        while started.elapsed() < timeout {
            if cancel.load(Ordering::Relaxed) {
                return Err(RedisError::cancelled().into());
            }
            if !matches!(self.0.as_mut().map(Child::try_wait), Some(Ok(None))) {
                return Ok(None);
            }
            if let Ok(mut connection) = Connection::local(&dir.entry(SOCKET), cancel) {
                timeout = load_timeout;
                match connection.info() {
                    Ok(info) if info.text("loading") == "0" => return Ok(Some((connection, info))),
                    Err(error) if error.code().is_some() => {
                        let message =
                            "the server rejected INFO; --server-options must not enable authentication";
                        return Err(RedisError::new(ErrorKind::Invalid, message).into());
                    }
                    _ => {}
                }
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
        Err(RedisError::new(
            ErrorKind::Timeout,
            "timed out waiting for the server to load the data",
        )
        .into())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            // Both calls fail only if the process is already gone.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The error for a server that failed to load the data. Its log may quote keys, so the log is shown only on this host
/// and omitted from the error.
fn load_failure(
    program: &Program,
    shard: &ShardManifest,
    log: &File,
    has_failed_commands: bool,
) -> RestoreError {
    let mut bytes = vec![0; LOG_MAX];
    let len = log.read_at(&mut bytes, 0).unwrap_or(0);
    let text = String::from_utf8_lossy(&bytes[..len]);
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        tracing::warn!("Redis server: {line}");
    }
    let (kind, reason) = classify_failure(&text, has_failed_commands);
    let error = RedisError::new(
        kind,
        format!(
            "{} {reason}; its output is shown above or, if an agent ran it, in that agent's log",
            program.version
        ),
    );
    if shard.modules.is_empty() {
        return error.into();
    }
    let advice = format!(
        "the source had modules ({}); to load them, {MODULES_REMEDY}",
        list(&shard.modules)
    );
    error.with_advice(&advice).into()
}

/// Derives an error kind and a reason from the server's log. `Corrupt` makes a snapshot fail its test restore.
fn classify_failure(log: &str, has_failed_commands: bool) -> (ErrorKind, &'static str) {
    let text = log.to_lowercase();
    if text.contains("no matching module") || text.contains("module data i can't load") {
        (ErrorKind::Unsupported, "lacks a module that the data requires")
    } else if CORRUPTION_MESSAGES.iter().any(|message| text.contains(message)) {
        (ErrorKind::Corrupt, "rejected the data as corrupt")
    } else if has_failed_commands || text.contains("unknown command") {
        (ErrorKind::Corrupt, "could not replay a command in the AOF")
    } else {
        (ErrorKind::Unavailable, "failed to start or to load the data")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_cannot_be_replayed_fail_the_snapshot() {
        let log = "Unknown command 'x' reading the append only file";
        assert_eq!(classify_failure(log, false).0, ErrorKind::Corrupt);
        assert_eq!(classify_failure("", true).0, ErrorKind::Corrupt);
        assert_eq!(classify_failure("", false).0, ErrorKind::Unavailable);
    }
}
