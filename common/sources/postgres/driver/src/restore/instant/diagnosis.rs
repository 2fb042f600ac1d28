//! The log of the background process, and the cause of its failure. Both are in the state's directory.
//!
//! Their space is allocated in advance, because the cause may be a full disk. The restore does not depend on them, so
//! errors are ignored.

use super::state;
use crate::restore::server::running;
use holdfast_restore::{Result, shown};
use rustix::fs::{self, FallocateFlags, OFlags};
use std::{
    fs::File,
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    path::Path,
};

const LOG_FILE: &str = "log";
/// The cause of the failure, padded with zeros to [`TEXT_LEN`].
const FAILURE_FILE: &str = "failure";
/// The space that is allocated for the log of each process.
const LOG_RESERVE: u64 = 64 << 10;
/// Maximum length of the cause, and of the quoted end of the log.
const TEXT_LEN: usize = 2048;
/// Maximum number of lines that are quoted from the log.
const LINES_MAX: usize = 5;

/// Opens the log for a new process.
pub(super) fn open_log(state_dir: &OwnedFd) -> Result<File> {
    let log = state::open(
        state_dir,
        LOG_FILE,
        OFlags::RDWR | OFlags::CREATE | OFlags::APPEND,
    )?;
    let len = log.metadata().map_or(0, |metadata| metadata.len());
    let _ = fs::fallocate(&log, FallocateFlags::KEEP_SIZE, len, LOG_RESERVE);
    Ok(log)
}

/// The last lines of the log.
pub(super) fn log_tail(state_dir: &OwnedFd) -> Vec<String> {
    let bytes = read_end(state_dir, LOG_FILE).unwrap_or_default();
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let mut tail: Vec<String> = lines.rev().take(LINES_MAX).map(shown).collect();
    tail.reverse();
    tail
}

/// Overwrites the cause in place. `None` clears it, and allocates the space for the next one.
pub(super) fn set_failure(state_dir: &OwnedFd, cause: Option<&str>) {
    let mut bytes = cause.unwrap_or_default().as_bytes().to_vec();
    bytes.resize(TEXT_LEN, 0);
    if let Ok(file) = state::open(state_dir, FAILURE_FILE, OFlags::WRONLY | OFlags::CREATE) {
        let _ = file.write_all_at(&bytes, 0);
    }
}

/// Why the last process has failed, unless a server has been started in `data_dir` since then.
pub(super) fn failure(state_dir: &OwnedFd, data_dir: &Path) -> Option<String> {
    let file = state::open(state_dir, FAILURE_FILE, OFlags::RDONLY).ok()?;
    let failed_at = file.metadata().ok()?.modified().ok()?;
    if running::last_start(data_dir).is_some_and(|started_at| started_at > failed_at) {
        return None;
    }
    let bytes = read_end(state_dir, FAILURE_FILE)?;
    let cause = bytes.split(|byte| *byte == 0).next()?;
    (!cause.is_empty()).then(|| String::from_utf8_lossy(cause).into_owned())
}

fn read_end(state_dir: &OwnedFd, name: &str) -> Option<Vec<u8>> {
    let file = state::open(state_dir, name, OFlags::RDONLY).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(TEXT_LEN as u64);
    let mut bytes = vec![0; TEXT_LEN];
    let len = file.read_at(&mut bytes, start).ok()?;
    bytes.truncate(len);
    Some(bytes)
}
