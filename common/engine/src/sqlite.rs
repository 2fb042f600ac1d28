//! Copies and checks SQLite databases in a child process.
//!
//! A separate process is needed because closing any descriptor of a file releases all of a process's locks on it, and
//! the agent's other threads open the same files. Exiting also releases a lock whose time limit has expired, and keeps
//! the parsing of untrusted files out of the agent.

mod copy;
mod integrity;
mod locks;
mod passes;
mod rollback;
mod watchdog;

pub(crate) use copy::is_self_contained;
pub(crate) use locks::{LockedInodes, has_hidden_log};
pub(crate) use passes::{FirstPass, Unmerged};

use crate::cancel::CANCEL_POLL_INTERVAL;
use clap::{Args, ValueEnum};
use holdfast_core::{escape, report};
use rustix::{
    process::{Signal, set_parent_process_death_signal},
    thread::{CapabilitySet, capabilities, set_capabilities},
};
use std::{
    ffi::{OsStr, OsString},
    fs,
    io::{self, Read as _},
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// The name of the copy in the work directory.
const COPY_NAME: &str = "database";
/// The child's exit code for [`Failure::Corrupt`].
const EXIT_CORRUPT: u8 = 3;
/// The child's exit code for [`Failure::Late`].
const EXIT_LATE: u8 = 4;
/// How often a copy is repeated after a time limit has expired. A single stall of a busy host can cause that.
const LATE_RETRIES: usize = 2;
/// The pause before such a repetition, in which the application catches up.
const LATE_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of characters in the reason for a failure. It must fit in a pipe.
const REASON_MAX: usize = 400;

/// Why a database could not be copied or did not pass its check.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// SQLite found the database to be corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// A time limit expired.
    #[error("{0}")]
    Late(String),
    /// The operation could not be completed for another reason.
    #[error("{0}")]
    Incomplete(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Incomplete(error.to_string())
    }
}

impl From<rustix::io::Errno> for Failure {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Incomplete(errno.to_string())
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};
        match error.sqlite_error_code() {
            Some(DatabaseCorrupt | NotADatabase) => Self::Corrupt(error.to_string()),
            _ => Self::Incomplete(error.to_string()),
        }
    }
}

/// Copies the database `name` in `dir`, and returns the copy. It contains all committed transactions and needs no side
/// files. `work_dir` is a private directory that is replaced, and removed afterwards. Blocks.
pub(crate) fn copy(
    dir: BorrowedFd<'_>,
    name: &[u8],
    work_dir: &Path,
    cancel: &AtomicBool,
) -> Result<fs::File, Failure> {
    let work_dir = WorkDir::create(work_dir)?;
    let mut result = run_child("copy", dir, name, work_dir.0, cancel);
    for _ in 0..LATE_RETRIES {
        if matches!(result, Err(Failure::Late(_))) {
            std::thread::park_timeout(LATE_PAUSE);
            result = run_child("copy", dir, name, work_dir.0, cancel);
        }
    }
    result?;
    Ok(fs::File::open(work_dir.0.join(COPY_NAME))?)
}

/// Runs `PRAGMA integrity_check` on the database `name` in `dir`, which must not be in use, without changing it.
/// `work_dir` is as for `copy`. Blocks.
pub fn check(dir: BorrowedFd<'_>, name: &[u8], work_dir: &Path, cancel: &AtomicBool) -> Result<(), Failure> {
    let work_dir = WorkDir::create(work_dir)?;
    run_child("check", dir, name, work_dir.0, cancel)
}

/// A directory that is removed on drop.
struct WorkDir<'w>(&'w Path);

impl<'w> WorkDir<'w> {
    fn create(path: &'w Path) -> io::Result<Self> {
        // A killed agent may have left it behind.
        let _ = fs::remove_dir_all(path);
        rustix::fs::mkdir(path, rustix::fs::Mode::RWXU)?;
        Ok(Self(path))
    }
}

impl Drop for WorkDir<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.0);
    }
}

fn run_child(
    task: &str,
    dir: BorrowedFd<'_>,
    name: &[u8],
    work_dir: &Path,
    cancel: &AtomicBool,
) -> Result<(), Failure> {
    // This path still leads to the running program after an upgrade has replaced its file.
    let mut child = Command::new("/proc/self/exe")
        .args(["sqlite", "--", task])
        .arg(OsStr::from_bytes(name))
        .arg(work_dir)
        .stdin(dir.try_clone_to_owned()?)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut pause = Duration::from_millis(1);
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if cancel.load(Ordering::Relaxed) {
            let _ = child.kill();
        }
        std::thread::park_timeout(pause);
        pause = (pause + pause / 4).min(CANCEL_POLL_INTERVAL);
    };
    let mut reason = String::new();
    if let Some(mut output) = child.stdout.take() {
        output.read_to_string(&mut reason)?;
    }
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if code == i32::from(EXIT_CORRUPT) => Err(Failure::Corrupt(reason)),
        Some(code) if code == i32::from(EXIT_LATE) => Err(Failure::Late(reason)),
        _ if reason.is_empty() => Err(Failure::Incomplete(format!(
            "the child process ended with {status}"
        ))),
        _ => Err(Failure::Incomplete(reason)),
    }
}

/// The arguments of the child process. Its standard input is the database's directory.
#[derive(Debug, Args)]
pub struct ChildArgs {
    task: Task,
    name: OsString,
    work_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Task {
    Copy,
    Check,
}

/// The main function of the child process. It prints the reason for a failure.
pub fn child_main(args: ChildArgs) -> ExitCode {
    // This fails only where a sandbox manages the capabilities.
    let _ = keep_only_file_access();
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let result = watchdog::run(move |watchdog| {
        let (stdin, copy_path) = (io::stdin(), args.work_dir.join(COPY_NAME));
        let name = args.name.as_bytes();
        match args.task {
            Task::Copy => copy::run(stdin.as_fd(), name, &copy_path, watchdog),
            Task::Check => integrity::run(stdin.as_fd(), name, &copy_path, watchdog),
        }
    });
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    report(
        &escape(&failure.to_string())
            .chars()
            .take(REASON_MAX)
            .collect::<String>(),
    );
    match failure {
        Failure::Corrupt(_) => ExitCode::from(EXIT_CORRUPT),
        Failure::Late(_) => ExitCode::from(EXIT_LATE),
        Failure::Incomplete(_) => ExitCode::FAILURE,
    }
}

/// Drops all capabilities but the one that reads every file. As root, SQLite would otherwise give the side files that it
/// opens to the database's owner. Threads that start later inherit the result.
fn keep_only_file_access() -> rustix::io::Result<()> {
    let mut sets = capabilities(None)?;
    let kept = match sets.effective.contains(CapabilitySet::DAC_READ_SEARCH) {
        true => CapabilitySet::DAC_READ_SEARCH,
        false => CapabilitySet::DAC_OVERRIDE,
    };
    sets.effective &= kept;
    sets.permitted &= kept;
    set_capabilities(None, sets)
}
