//! Stores a SQLite database as one consistent file, which includes the commits in its write-ahead log. The walk omits
//! its side files.

use super::{
    reader::{FileReader, Reading},
    store_chunk::Sink,
};
use crate::{
    error::Result,
    selection::open_beneath,
    settled_stat::SettledStat,
    sqlite::{self, Failure},
};
use holdfast_restore_core::sqlite::{WAL, pending};
use rustix::fs::{OFlags, Stat};
use std::{
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
};

/// Reads the database at `path` below `root`: directly if it is idle and has no pending side file, and otherwise through
/// a copy. If that fails, the file is stored as it is read, and the snapshot is partial.
pub(super) fn read(reader: &FileReader<'_>, sink: &mut Sink, root: &OwnedFd, path: &Path) -> Result<()> {
    let shared = reader.shared;
    let name = path.file_name().unwrap_or_default().as_bytes();
    let parent = path.parent().unwrap_or(Path::new(""));
    let dir = open_beneath(root, parent, OFlags::RDONLY | OFlags::DIRECTORY)?;
    let before = SettledStat::wait_for(reader.fd)?;
    if before.is_settled && sqlite::is_self_contained(dir.as_fd(), name, reader.fd) {
        let reading = reader.read_once(sink, reader.fd, &before)?;
        if !reading.has_changed {
            return reader.finish(sink, reading);
        }
    }
    let copy_dir = shared.live.copy_dir.as_ref().map(|copy_dir| copy_dir.lock());
    let log = pending(&dir, name, WAL);
    let copy = match &copy_dir {
        Some(copy_dir) => sqlite::copy(dir.as_fd(), name, copy_dir, &shared.cancel),
        None => Err(Failure::Incomplete("there is no directory for the copy".into())),
    };
    shared.check_cancelled()?;
    let reading = match copy {
        Ok(copy) => {
            let copy = OwnedFd::from(copy);
            let stat = rustix::fs::fstat(&copy)?;
            let is_settled = true;
            let reading = reader.read_once(sink, &copy, &SettledStat { stat, is_settled })?;
            drop(copy_dir);
            as_original(reading, rustix::fs::fstat(reader.fd)?, log)
        }
        Err(failure) => {
            drop(copy_dir);
            let mut reading = reader.read_once(sink, reader.fd, &SettledStat::wait_for(reader.fd)?)?;
            reading.problems.push(format!(
                "this SQLite database may be corrupt or outdated in the snapshot, because no consistent copy could be \
                 made: {failure}"
            ));
            reading.may_change_undetected = true;
            reading
        }
    };
    reader.finish(sink, reading)
}

/// Gives the reading of a copy the metadata of the database, whose write-ahead log has the status `log`.
fn as_original(mut reading: Reading, mut stat: Stat, log: Option<Stat>) -> Reading {
    let mtime = |stat: &Stat| (stat.st_mtime, stat.st_mtime_nsec);
    (stat.st_mtime, stat.st_mtime_nsec) = log.iter().map(mtime).fold(mtime(&stat), Ord::max);
    // The content differs from that of the file's other names.
    stat.st_nlink = 1;
    reading.stat = stat;
    reading.may_change_undetected = true;
    reading
}
