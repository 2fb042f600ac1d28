//! Stores a SQLite database as one consistent file, which includes the commits in its write-ahead log. The walk omits
//! its side files, unless they could not be merged.

use super::{
    reader::{FileReader, Reading},
    store_chunk::Sink,
};
use crate::{
    engine::live::open_parent,
    selection::{Root, open_beneath},
    settled_stat::SettledStat,
    sqlite::{self, Failure, Unmerged},
};
use holdfast_core::Result;
use holdfast_job::stored::UNUSABLE_DATABASE;
use holdfast_restore::sqlite::{WAL, pending};
use rustix::fs::{OFlags, Stat, fstat};
use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

const HIDDEN_LOG: &str = "its application keeps the write-ahead log elsewhere, as in a container that mounts only this \
    file; stop the application, and mount the file's directory instead";

/// Reads the database at `path` below the directory of `root`. If no consistent copy can be made, the file is stored as
/// it is read, with a problem. A second pass then adds its log or journal, which may resolve that problem.
pub(super) fn read(reader: &FileReader<'_>, sink: &mut Sink, root: &Root, path: &Path) -> Result<()> {
    let ((dir, name), live) = (open_parent(root, path)?, &reader.shared.live);
    let has_hidden_log = sqlite::has_hidden_log(dir.as_fd(), name);
    let result = if has_hidden_log {
        Err(Failure::Incomplete(HIDDEN_LOG.into()))
    } else if let Some(original) = original_if_corrupt(reader, root, path, &dir)? {
        read_copy(reader, sink, &original, name)?
    } else {
        read_consistently(reader, sink, &dir, name)?
    };
    let (reading, unmerged) = match result {
        Ok(reading) => (reading, None),
        Err(failure) => {
            let problem = format!("{UNUSABLE_DATABASE}, because no consistent copy could be made: {failure}");
            let unmerged = Unmerged::observe(dir.as_fd(), name, problem.clone()).filter(|_| !has_hidden_log);
            let mut reading = reader.read_once(sink, reader.fd, &SettledStat::wait_for(reader.fd)?)?;
            reading.problems.push(problem);
            reading.may_change_undetected = true;
            (reading, unmerged)
        }
    };
    if !live.is_second_pass && (reading.problems.is_empty() || unmerged.is_some()) {
        // A checkpoint first changes the database and then deletes the log.
        let stats = [pending(&dir, name, WAL), fstat(reader.fd).ok()];
        let is_busy = stats
            .iter()
            .flatten()
            .any(|stat| live.started_at.precedes_change(stat));
        root.first_pass.add(path, unmerged, is_busy);
    }
    reader.finish(sink, reading)
}

/// Returns the live directory of a database that is corrupt in the file system snapshot from which it is read. A snapshot
/// can lack pages that the application had not synced. An intact database is not replaced, because it matches the
/// other files.
fn original_if_corrupt(
    reader: &FileReader<'_>,
    root: &Root,
    path: &Path,
    dir: &OwnedFd,
) -> Result<Option<OwnedFd>> {
    let shared = reader.shared;
    let (Some(original), Some(work_dir)) = (&root.original_dir, &shared.live.copy_dir) else {
        return Ok(None);
    };
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let checked = sqlite::check(dir.as_fd(), name, &work_dir.lock(), &shared.cancel);
    shared.check_cancelled()?;
    if !matches!(checked, Err(Failure::Corrupt(_))) {
        return Ok(None);
    }
    let parent = path.parent().unwrap_or(Path::new(""));
    Ok(Some(open_beneath(
        original,
        parent,
        OFlags::RDONLY | OFlags::DIRECTORY,
    )?))
}

/// Reads a database directly if it is idle and has no pending side file, and otherwise through a copy.
fn read_consistently(
    reader: &FileReader<'_>,
    sink: &mut Sink,
    dir: &OwnedFd,
    name: &[u8],
) -> Result<std::result::Result<Reading, Failure>> {
    let before = SettledStat::wait_for(reader.fd)?;
    if before.is_settled && sqlite::is_self_contained(dir.as_fd(), name, reader.fd) {
        let reading = reader.read_once(sink, reader.fd, &before)?;
        if !reading.has_changed {
            return Ok(Ok(reading));
        }
    }
    read_copy(reader, sink, dir, name)
}

/// Reads a consistent copy of the database `name` in `dir`.
fn read_copy(
    reader: &FileReader<'_>,
    sink: &mut Sink,
    dir: &OwnedFd,
    name: &[u8],
) -> Result<std::result::Result<Reading, Failure>> {
    let shared = reader.shared;
    let Some(copy_dir) = shared.live.copy_dir.as_ref().map(|copy_dir| copy_dir.lock()) else {
        return Ok(Err(Failure::Incomplete(
            "there is no directory for the copy".into(),
        )));
    };
    let log = pending(dir, name, WAL);
    let copy = sqlite::copy(dir.as_fd(), name, &copy_dir, &shared.cancel);
    shared.check_cancelled()?;
    let copy = match copy {
        Ok(copy) => OwnedFd::from(copy),
        Err(failure) => return Ok(Err(failure)),
    };
    let reading = reader.read_once(
        sink,
        &copy,
        &SettledStat {
            stat: fstat(&copy)?,
            is_settled: true,
        },
    )?;
    Ok(Ok(as_original(reading, fstat(reader.fd)?, log)))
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
