//! A file that reserves space in the data directory. Starting a controller writes to the log, the catalog and the
//! index. Without the reserve, a controller whose disk has filled up could not start, and so could serve no restore.

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use std::{fs::File, io, path::Path};

const RESERVE_FILE: &str = "reserve";
/// The size of the reserve file. It is allocated only if at least twice this much space is free.
const RESERVE_BYTES: u64 = 16 << 20;
/// If less space than this is free at startup, half of the reserve is released. The other half is kept for later
/// restarts.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// Allocates the reserve, or releases a part of it if the disk is full. A failure is only logged.
pub fn adjust(data_dir: &Path) {
    let path = data_dir.join(RESERVE_FILE);
    if let Err(error) = resize(&path) {
        tracing::warn!(%error, path = %path.display(), "cannot reserve space for starting on a full disk");
    }
}

/// Whether the file system of `path` has less free space than the size of the reserve.
pub(super) fn is_nearly_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|space| space.f_bavail.saturating_mul(space.f_frsize) < RESERVE_BYTES)
}

fn resize(path: &Path) -> io::Result<()> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    let space = fstatvfs(&file)?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    if free < FREE_BYTES_MIN {
        tracing::warn!(path = %path.display(), "the disk of the data directory is full; releasing reserved space");
        file.set_len(file.metadata()?.len() / 2)?;
        // Some file systems reuse freed blocks only after their journal is committed.
        file.sync_all()?;
    } else if free >= 2 * RESERVE_BYTES {
        fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
    }
    Ok(())
}
