//! Starts, inspects and stops the background process of an instant restore. All functions block.

use super::{
    diagnosis,
    state::{self, Server, State},
};
use crate::restore::{
    Start,
    server::{process::is_running, running},
};
use holdfast_core::{ErrorKind, SnapshotId, format_size};
use holdfast_restore::{
    RestoreError, Result,
    error::io_error,
    fuse::{self, refusal},
    scratch_processes, shown,
};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    os::{
        fd::AsFd as _,
        unix::{fs::FileExt as _, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between the progress reports of [`finish`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum length of the background process's output that an error quotes.
const QUOTED_MAX: usize = 2048;

/// How far an instant restore has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The directory is mounted, and pages are missing.
    Fetching,
    /// Nothing is missing. The mount is removed when the server stops.
    Fetched,
    /// The background process is not running, so the server cannot run either.
    Interrupted,
    /// The directory is an ordinary data directory.
    Finished,
}

/// The state of an instant restore. Except for `error`, the optional fields are known only while its background
/// process runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    /// How far it has progressed.
    pub phase: Phase,
    /// The snapshot that it fetches from.
    pub snapshot: Option<SnapshotId>,
    /// The size of the deferred files.
    pub total_bytes: Option<u64>,
    /// The part of that size that must still be fetched.
    pub missing_bytes: Option<u64>,
    /// Why fetching currently fails, or why the background process has failed.
    pub error: Option<String>,
    /// The ID of the background process.
    pub pid: Option<u32>,
    /// Whether a server is running in the directory.
    pub is_server_running: bool,
    /// The last lines of the background process's log.
    #[serde(default)]
    pub log: Vec<String>,
}

/// The content of the mount's status file.
#[derive(Serialize, Deserialize)]
pub(super) struct LiveStatus {
    pub(super) status: Status,
    pub(super) server: Option<Server>,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.summary())?;
        self.log.iter().try_for_each(|line| write!(f, "\n  log: {line}"))
    }
}

impl Status {
    /// The phase and the state of the server, in one line.
    pub(super) fn summary(&self) -> String {
        let (total, missing) = (self.total_bytes.unwrap_or(0), self.missing_bytes.unwrap_or(0));
        let server = if self.is_server_running {
            "running"
        } else {
            "not running"
        };
        let phase = match self.phase {
            Phase::Fetching => format!(
                "fetching: {} of {} remain",
                format_size(missing),
                format_size(total)
            ),
            Phase::Fetched => "fetched: all data is local, and the mount ends with the next shutdown".into(),
            Phase::Interrupted => {
                return format!(
                    "interrupted{}: the server cannot run until the restore is resumed",
                    self.cause()
                );
            }
            Phase::Finished => "finished: this is an ordinary data directory".into(),
        };
        format!("{phase}; the server is {server}")
    }

    /// The error in parentheses after a space, or nothing.
    pub(super) fn cause(&self) -> String {
        let cause = self
            .error
            .as_ref()
            .map(|error| format!(" ({})", shown(error.as_bytes())));
        cause.unwrap_or_default()
    }

    /// Fails if the restore needs attention. `program` is the name of this program, for the hint.
    ///
    /// # Errors
    /// `Unavailable` if it is interrupted or cannot fetch.
    pub fn check(&self, dir: &Path, program: &str) -> Result<()> {
        let quoted = holdfast_core::shell::quoted(&dir.to_string_lossy());
        match (&self.error, self.phase) {
            (_, Phase::Interrupted) => Err(refusal(
                ErrorKind::Unavailable,
                format!(
                    "the instant restore in {} is interrupted{}",
                    dir.display(),
                    self.cause()
                ),
                format!("{program} instant resume {quoted}"),
            )),
            (Some(error), _) => Err(refusal(
                ErrorKind::Unavailable,
                format!("data cannot be fetched: {}", shown(error.as_bytes())),
                "fix the cause; the background process keeps trying, and the server keeps running",
            )),
            (None, _) => Ok(()),
        }
    }
}

/// Like [`launch`], but fails if that leaves no server to start and none is running.
///
/// # Errors
/// As [`launch`]; `Conflict` if the restore has finished, because its server's options are then no longer known.
pub fn resume(dir: &Path, command: Command) -> Result<Option<Start>> {
    match launch(dir, command)? {
        None if !is_server_running(dir) => Err(refusal(
            ErrorKind::Conflict,
            format!(
                "{} is an ordinary data directory, and its server is not running",
                dir.display()
            ),
            "start the server through its service, or with pg_ctl start",
        )),
        server => Ok(server),
    }
}

/// Reads the status from the mount. Returns `None` if no background process serves the directory.
fn live_status(dir: &Path) -> Result<Option<LiveStatus>> {
    let read = || {
        let file = holdfast_fs::open_file(File::open(dir)?, state::STATUS_FILE.as_bytes())?;
        // Without a mount, the directory's owner could have created the file.
        if !holdfast_fs::is_ours_alone(&rustix::fs::fstat(&file)?) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut bytes = Vec::new();
        file.take(state::LEN_MAX as u64).read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(serde_json::from_slice(&bytes)?)
    };
    match read() {
        Ok(status) => Ok(Some(status)),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotConnected | io::ErrorKind::ConnectionAborted => {
                Ok(None)
            }
            io::ErrorKind::PermissionDenied => Err(refusal(
                ErrorKind::Denied,
                format!("cannot read the status of {}: {error}", dir.display()),
                "run this command as the user who started the restore",
            )),
            _ => Err(io_error("read the status of", dir)(error)),
        },
    }
}

/// Reports the state of the instant restore in `dir`.
///
/// # Errors
/// `NotFound` if it is neither an instant restore nor a data directory.
pub fn status(dir: &Path) -> Result<Status> {
    if let Some(live) = live_status(dir)? {
        return Ok(Status {
            is_server_running: is_server_running(dir),
            ..live.status
        });
    }
    let state_dir = read_state(dir).ok().map(|(_, state_dir)| state_dir);
    let failure = state_dir
        .as_ref()
        .and_then(|state_dir| diagnosis::failure(state_dir, dir));
    let error = failure.filter(|_| !is_server_running(dir));
    let phase = if fuse::is_disconnected(dir) || state::is_unfinished(dir) || error.is_some() {
        Phase::Interrupted
    } else if dir.join(state::CONTROL_PATH).exists() {
        Phase::Finished
    } else {
        return Err(refusal(
            ErrorKind::NotFound,
            format!(
                "{} is not the data directory of an instant restore",
                dir.display()
            ),
            "if a restore was interrupted while it was writing files or WAL, repeat it with --in-place",
        ));
    };
    Ok(Status {
        phase,
        snapshot: None,
        total_bytes: None,
        missing_bytes: None,
        error,
        pid: None,
        is_server_running: phase == Phase::Finished && is_server_running(dir),
        log: state_dir.as_ref().map(diagnosis::log_tail).unwrap_or_default(),
    })
}

pub(super) fn read_state(dir: &Path) -> Result<(State, std::os::fd::OwnedFd)> {
    State::read(File::open(dir).map_err(io_error("open", dir))?.as_fd(), dir)
}

/// The snapshot from which the unmounted directory `dir` is restored.
pub fn snapshot_of(dir: &Path) -> Result<SnapshotId> {
    Ok(read_state(dir)?.0.snapshot)
}

/// Removes what a killed background process has left: the server that used its mount, and that mount. Returns whether
/// the directory is complete, and so needs no mount.
fn clean_up(dir: &Path) -> Result<bool> {
    if fuse::is_disconnected(dir) {
        scratch_processes::stop(dir).map_err(io_error("stop the server in", dir))?;
        fuse::detach(dir)?;
    }
    let is_unmounted = status(dir)?.pid.is_none();
    Ok(is_unmounted && !state::is_unfinished(dir) && dir.join(state::CONTROL_PATH).exists())
}

fn remove_state(dir: &Path) -> Result<()> {
    state::remove(File::open(dir).map_err(io_error("open", dir))?.as_fd())
}

/// Starts the background process unless it is running, and waits for its mount. `command` must call [`super::serve`]
/// for the path that is appended to it. Returns how to start the server, or `None` if the restore has finished
/// or the server is running.
pub fn launch(dir: &Path, mut command: Command) -> Result<Option<Start>> {
    let dir = &fuse::resolve(dir)?;
    if let Some(live) = live_status(dir)? {
        return Ok(live
            .server
            .filter(|_| !is_server_running(dir))
            .map(|server| server.start(dir)));
    }
    if clean_up(dir)? {
        // A state remains if the process has died after fetching everything. A successful start removes it.
        let server = read_state(dir).ok().and_then(|(state, _)| state.server);
        return match server {
            Some(server) if !is_server_running(dir) => Ok(Some(server.start(dir))),
            _ => remove_state(dir).map(|()| None),
        };
    }
    if dir.join(state::CONTROL_PATH).exists() {
        return Err(refusal(
            ErrorKind::Conflict,
            format!(
                "{} was created in the unfinished restore {}",
                state::CONTROL_PATH,
                dir.display()
            ),
            "remove that file; if a server or pg_resetwal has used it, the data may be corrupt",
        ));
    }
    let (state, state_dir) = read_state(dir)?;
    let log = diagnosis::open_log(&state_dir)?;
    let log_start = log.metadata().map_or(0, |metadata| metadata.len());
    let output = log.try_clone().map_err(io_error("open the log in", dir))?;
    command.arg(dir).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
    for name in holdfast_core::OWN_ENVIRONMENT {
        command.env_remove(name);
    }
    let program = PathBuf::from(command.get_program());
    let mut child = command.spawn().map_err(io_error("run", &program))?;
    // The process exits if the controllers are unreachable.
    while live_status(dir)?.is_none() {
        match child.try_wait().map_err(io_error("wait for", &program))? {
            None => thread::park_timeout(POLL_INTERVAL),
            // There was nothing to fetch.
            Some(status) if status.success() => break,
            Some(status) => {
                let mut quoted = vec![0; QUOTED_MAX];
                let len = log.read_at(&mut quoted, log_start).unwrap_or(0);
                let lines: Vec<_> = quoted[..len]
                    .trim_ascii()
                    .split(|byte| *byte == b'\n')
                    .filter(|line| !line.starts_with(b"  next:"))
                    .map(shown)
                    .collect();
                return Err(refusal(
                    ErrorKind::Unavailable,
                    format!(
                        "{} could not be mounted ({status}): {}",
                        dir.display(),
                        lines.join("; ")
                    ),
                    "fix the cause, and run the command `instant resume` for that directory",
                ));
            }
        }
    }
    // Reap the process if this one outlives it.
    thread::spawn(move || child.wait());
    Ok(state.server.map(|server| server.start(dir)))
}

fn is_server_running(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|handle| running::is_running(handle.as_fd()))
}

/// Stops the server and the background process, and removes the mount. An ordinary data directory is left alone.
pub fn stop(dir: &Path) -> Result<Status> {
    let dir = &fuse::resolve(dir)?;
    let pid = status(dir)?
        .pid
        .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    if let Some(pid) = pid {
        match kill_process(pid, Signal::TERM) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(errno) => return Err(io_error("stop the background process of", dir)(errno.into())),
        }
        // The process limits its own wait for the server.
        while is_running(pid) {
            thread::park_timeout(POLL_INTERVAL);
        }
    }
    if clean_up(dir)? {
        remove_state(dir)?;
    }
    status(dir)
}

/// Waits until [`finish`] would no longer have to wait. `on_progress` is called as it is there.
pub fn wait_until_fetched(dir: &Path, on_progress: impl FnMut(&Status) -> Result<()>) -> Result<()> {
    fetched_status(&fuse::resolve(dir)?, on_progress).map(drop)
}

/// Waits until everything is fetched. Returns `None` if no background process serves the directory.
fn fetched_status(
    dir: &Path,
    mut on_progress: impl FnMut(&Status) -> Result<()>,
) -> Result<Option<LiveStatus>> {
    loop {
        match live_status(dir)? {
            Some(live) if live.status.phase == Phase::Fetched => return Ok(Some(live)),
            Some(live) => on_progress(&live.status)?,
            None => return on_progress(&status(dir)?).map(|()| None),
        }
        thread::park_timeout(PROGRESS_INTERVAL);
    }
}

/// Waits until everything is fetched, and then removes the mount. Returns how to start the server if it was running.
/// `on_progress` is called with each status until then, and ends the wait by returning an error.
///
/// # Errors
/// Those of `on_progress` and [`stop`]. A server that could not be started again in the same way keeps running.
pub fn finish(dir: &Path, on_progress: impl FnMut(&Status) -> Result<()>) -> Result<Option<Start>> {
    let dir = &fuse::resolve(dir)?;
    let Some(LiveStatus { server, .. }) = fetched_status(dir, on_progress)? else {
        return Ok(None);
    };
    let server = server
        .filter(|_| is_server_running(dir))
        .map(|server| server.start(dir));
    if let Some(server) = &server {
        let handle = File::open(dir).map_err(io_error("open", dir))?;
        if !running::was_started_by_restore(handle.as_fd()) {
            return Err(refusal(
                ErrorKind::Conflict,
                "all data is fetched, but the server was not restarted, because something else has started it".into(),
                "stop it in the same way, wait until `instant status` reports finished, and start it again",
            ));
        }
        running::check_configuration(handle.as_fd(), server)?;
    }
    match stop(dir)?.phase {
        Phase::Finished => Ok(server),
        _ => Err(RestoreError::Invalid(
            "the directory changed while the restore was being finished",
        )),
    }
}
