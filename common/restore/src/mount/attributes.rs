//! Converts the entries of a snapshot to the attributes that the kernel expects.

use fuser::{FileAttr, FileType, INodeNo};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The unit of `st_blocks`.
const SECTOR: u64 = 512;
/// The read size that is suggested to programs.
const PREFERRED_READ: u32 = 128 * 1024;

pub(super) fn file_type(entry: &Entry) -> FileType {
    match entry.kind {
        EntryKind::File { .. } => FileType::RegularFile,
        EntryKind::Dir { .. } => FileType::Directory,
        EntryKind::Symlink { .. } => FileType::Symlink,
        EntryKind::Fifo => FileType::NamedPipe,
        EntryKind::CharDevice { .. } => FileType::CharDevice,
        EntryKind::BlockDevice { .. } => FileType::BlockDevice,
    }
}

/// `stored_bytes` is the size of a file without its holes.
pub(super) fn of(ino: u64, entry: &Entry, stored_bytes: u64) -> FileAttr {
    let (size, rdev) = match &entry.kind {
        EntryKind::Symlink { target } => (target.len() as u64, 0),
        EntryKind::CharDevice { rdev } | EntryKind::BlockDevice { rdev } => (0, *rdev as u32),
        _ => (entry.size(), 0),
    };
    let link = entry.attributes.as_ref().and_then(|all| all.hard_link);
    let mtime = system_time(entry.mtime);
    FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: stored_bytes.div_ceil(SECTOR),
        atime: mtime,
        mtime,
        ctime: system_time(entry.ctime),
        crtime: mtime,
        kind: file_type(entry),
        perm: entry.mode as u16,
        // For a directory, 1 tells `find` that the number of subdirectories is unknown.
        nlink: link.map_or(1, |link| u32::try_from(link.names).unwrap_or(u32::MAX)),
        uid: entry.uid,
        gid: entry.gid,
        rdev,
        blksize: PREFERRED_READ,
        flags: 0,
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let distance = Duration::from_secs(time.secs.unsigned_abs());
    let second = match time.secs {
        0.. => UNIX_EPOCH.checked_add(distance),
        _ => UNIX_EPOCH.checked_sub(distance),
    };
    // The nanoseconds count forward, even before 1970.
    let converted = second.and_then(|second| second.checked_add(Duration::from_nanos(time.nanos.into())));
    converted.unwrap_or(UNIX_EPOCH)
}
