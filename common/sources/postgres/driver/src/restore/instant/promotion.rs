//! Moves the checkpoint at the end of a recovery into the background.
//!
//! PostgreSQL accepts connections before that checkpoint only if it has noticed a request for promotion. Unless it is a
//! standby, it looks for one only while it delays a commit. So the server is started with a long
//! `recovery_min_apply_delay`, and the background process requests the promotion at once, which ends all delays.
//!
//! The request cannot shorten the recovery: only a standby stops reading WAL because of it. See `recoveryApplyDelay`, the
//! callers of `CheckForStandbyTrigger`, and `PerformRecoveryXLogAction` in PostgreSQL's source.

use super::state::STATUS_FILE;
use crate::restore::{DataDir, RecoveryMode, Until, server::running};
use rustix::{
    fs::{self, AtFlags, Mode, OFlags},
    io::Errno,
    process::{Pid, PidfdFlags, Signal, getpid, pidfd_open, pidfd_send_signal},
};
use std::{os::fd::BorrowedFd, thread, time::Duration};

/// Nearly the longest delay that PostgreSQL accepts. If all commits are older, the server waits for its checkpoint.
const DELAY: &str = "recovery_min_apply_delay=24d";
/// The file that `pg_ctl promote` creates before it sends `SIGUSR1`.
const REQUEST_FILE: &str = "promote";
/// Interval between checks of whether the server needs a request.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The setting for a server that is about to start in `dir`. Returns `None` unless [`request_during_recovery`] is running
/// for it, which is certain only before the first recovery of a mounted instant restore.
pub(crate) fn delay_setting(dir: &DataDir, until: Until) -> Option<&'static str> {
    let is_served = dir.is_mounted() && exists(dir.fd(), STATUS_FILE);
    let is_first_recovery = exists(dir.fd(), "backup_label") && is_recovering(dir.fd());
    // Linux has process handles since 5.3.
    let can_signal = || pidfd_open(getpid(), PidfdFlags::empty()).is_ok();
    (until == Until::Ready && is_served && is_first_recovery && can_signal()).then_some(DELAY)
}

/// Requests the promotion of every server that is started with the delay, until the recovery has ended. `dir` is the data
/// directory below its mount.
pub(super) fn request_during_recovery(dir: BorrowedFd<'_>) {
    let mut last_error = None;
    let mut has_requested = false;
    while is_recovering(dir) {
        let outcome = running::pid(dir).map_or(Ok(false), |pid| request(dir, pid));
        has_requested |= outcome == Ok(true);
        let error = outcome.err();
        if let Some(errno) = error
            && error != last_error
        {
            tracing::warn!(error = %errno, "cannot request the promotion, for which replay waits");
        }
        last_error = error;
        thread::park_timeout(POLL_INTERVAL);
    }
    if has_requested {
        let _ = fs::unlinkat(dir, REQUEST_FILE, AtFlags::empty());
    }
}

/// Makes a request unless one is pending, and returns whether it has made one.
///
/// The server removes the file when it starts and when it first notices a request. The next request remains, and the server
/// finds it if it repeats its recovery after a crash of one of its processes.
fn request(dir: BorrowedFd<'_>, pid: Pid) -> Result<bool, Errno> {
    // The owner can write any ID to the PID file. The handle keeps it from being reused after the check.
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(false),
        process => process?,
    };
    if !has_delay(pid) {
        return Ok(false);
    }
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match fs::openat(dir, REQUEST_FILE, flags, Mode::RUSR | Mode::WUSR) {
        Err(Errno::EXIST) => return Ok(false),
        created => drop(created?),
    }
    pidfd_send_signal(&process, Signal::USR1).map(|()| true)
}

fn has_delay(pid: Pid) -> bool {
    let arguments = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    arguments
        .split(|byte| *byte == 0)
        .any(|argument| argument == DELAY.as_bytes())
}

/// Whether a server in `dir` replays its WAL and then becomes a primary.
fn is_recovering(dir: BorrowedFd<'_>) -> bool {
    exists(dir, RecoveryMode::Primary.signal_file()) && !exists(dir, RecoveryMode::Standby.signal_file())
}

fn exists(dir: BorrowedFd<'_>, name: &str) -> bool {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs::File, os::fd::AsFd as _};

    #[test]
    fn a_process_without_the_delay_gets_no_request() {
        let dir = tempfile::tempdir().unwrap();
        let handle = File::open(dir.path()).unwrap();
        // The signal would end this process.
        assert_eq!(request(handle.as_fd(), getpid()), Ok(false));
        assert!(!exists(handle.as_fd(), REQUEST_FILE));
    }

    #[test]
    fn a_server_without_a_background_process_gets_no_delay() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["backup_label", "recovery.signal", STATUS_FILE] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let dir = DataDir::open(dir.path()).unwrap();
        assert_eq!(delay_setting(&dir, Until::Ready), None);
    }
}
