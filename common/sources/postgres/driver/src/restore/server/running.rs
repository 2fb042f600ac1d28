//! Examines and stops a server that may be running, through the handle of its data directory.

use super::{PID_FILE, PID_FILE_LEN_MAX, PidFileState, Start, parse_pid, programs, running_state};
use crate::restore::{error::PostgresError, files};
use holdfast_process::{Network, RunAs};
use holdfast_restore::{Result, error::io_error};
use std::{
    io,
    os::{fd::BorrowedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

/// How long a fast shutdown may take. Its checkpoint writes all changed buffers.
const STOP_TIMEOUT_SECS: &str = "3600";
/// The file in which a server records its command line, and the maximum length that is read.
const OPTIONS_FILE: (&[u8], usize) = (b"postmaster.opts", 64 * 1024);

/// Whether the directory has a `postmaster.pid`, which a server removes when it shuts down.
pub(crate) fn has_pid_file(dir: BorrowedFd<'_>) -> bool {
    !matches!(files::read(dir, PID_FILE.as_bytes(), PID_FILE_LEN_MAX), Ok(None))
}

/// Whether a server is running in the directory.
pub(crate) fn is_running(dir: BorrowedFd<'_>) -> bool {
    state(dir).is_some()
}

/// Whether the server has started to accept connections.
pub(crate) fn answers_queries(dir: BorrowedFd<'_>) -> bool {
    state(dir) == Some(PidFileState::Ready)
}

/// The process ID in `postmaster.pid`, which may be stale.
pub(crate) fn pid(dir: BorrowedFd<'_>) -> Option<rustix::process::Pid> {
    parse_pid(&files::read(dir, PID_FILE.as_bytes(), PID_FILE_LEN_MAX).ok()??)
}

fn state(dir: BorrowedFd<'_>) -> Option<PidFileState> {
    running_state(&files::read(dir, PID_FILE.as_bytes(), PID_FILE_LEN_MAX).ok()??)
}

/// When a server was last started in `dir`. Each start rewrites the file with its options.
pub(crate) fn last_start(dir: &Path) -> Option<std::time::SystemTime> {
    let options = holdfast_fs::open_file(std::fs::File::open(dir).ok()?, OPTIONS_FILE.0).ok()?;
    options.metadata().ok()?.modified().ok()
}

/// Whether [`super::start`] started the last server. Unlike service managers, it passes `data_directory` as an option.
pub(crate) fn was_started_by_restore(dir: BorrowedFd<'_>) -> bool {
    let options = files::read(dir, OPTIONS_FILE.0, OPTIONS_FILE.1).ok().flatten();
    String::from_utf8_lossy(&options.unwrap_or_default()).contains(r#""-c" "data_directory="#)
}

/// The owner of the directory, and the directory with the programs of its version.
fn owner_and_programs(dir: BorrowedFd<'_>, path: &Path, major: u32) -> Result<(RunAs, PathBuf)> {
    let stat = rustix::fs::fstat(dir).map_err(|errno| io_error("inspect", path)(errno.into()))?;
    let owner = RunAs::owner_of(&stat);
    Ok((
        owner,
        programs(major, owner).ok_or(PostgresError::NoPrograms { major })?,
    ))
}

/// Has PostgreSQL read the configuration with which `start` would start it.
pub(crate) fn check_configuration(dir: BorrowedFd<'_>, start: &Start) -> Result<()> {
    let (owner, bin) = owner_and_programs(dir, &start.dir, start.major)?;
    // Like `pg_ctl`, pass the options through a shell.
    let script = format!(
        r#"exec "$0" -C port -D "$1" {}"#,
        start.options.as_deref().unwrap_or_default()
    );
    let mut command = owner.command("/bin/sh".as_ref(), Network::Shared);
    command
        .args(["-c", &script])
        .arg(bin.join("postgres"))
        .arg(&start.dir);
    let output = command.current_dir("/").output().map_err(io_error("run", &bin))?;
    if output.status.success() {
        return Ok(());
    }
    let lines = output
        .stderr
        .trim_ascii()
        .split(|byte| *byte == b'\n')
        .map(holdfast_restore::shown);
    let reason = io::Error::other(lines.collect::<Vec<_>>().join("; "));
    let what = holdfast_restore::shown(start.dir.as_os_str().as_bytes());
    Err(holdfast_restore::RestoreError::io(
        "the server was not restarted, because its configuration is invalid in",
        what,
        reason,
    ))
}

/// Shuts down the server in the directory `dir`, whose path is `path`, and waits for it. Sessions are disconnected.
pub(crate) fn stop(dir: BorrowedFd<'_>, path: &Path, major: u32) -> Result<()> {
    let (owner, bin) = owner_and_programs(dir, path, major)?;
    let mut command = owner.command(&bin.join("pg_ctl"), Network::Shared);
    command.args([
        "stop",
        "--mode=fast",
        "--wait",
        "--silent",
        "--timeout",
        STOP_TIMEOUT_SECS,
        "--pgdata",
    ]);
    // The owner may have no access to this process's working directory.
    match command
        .arg(path)
        .current_dir("/")
        .status()
        .map_err(io_error("run", &bin))?
    {
        status if status.success() => Ok(()),
        status => Err(io_error("stop the server in", path)(io::Error::other(
            status.to_string(),
        ))),
    }
}
