//! Converts between the types of FUSE and those of the directory below an overlay.

use fuser::{Errno, FileAttr, Generation, INodeNo, ReplyEmpty, ReplyEntry, ReplyWrite, TimeOrNow};
use rustix::fs::{self, FileType, Timespec};
use std::{
    fs::Metadata,
    io::{self, Result},
    os::unix::fs::MetadataExt as _,
    time::{Duration, UNIX_EPOCH},
};

/// How long the kernel may cache names and attributes. All changes pass through it.
pub(super) const LIFETIME: Duration = Duration::from_secs(60);
/// The unit of `st_blocks`.
const SECTOR: u64 = 512;

/// An error without a number is `EIO`, so that a failed fetch never looks like a missing file.
pub(super) fn errno(error: &io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::EIO, Errno::from_i32)
}

pub(super) fn reply_empty(result: Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

pub(super) fn reply_entry(result: Result<(u64, Metadata)>, reply: ReplyEntry) {
    match result {
        Ok((ino, metadata)) => reply.entry(&LIFETIME, &attributes(ino, &metadata), Generation(0)),
        Err(error) => reply.error(errno(&error)),
    }
}

pub(super) fn reply_written(result: Result<()>, len: usize, reply: ReplyWrite) {
    match result {
        Ok(()) => reply.written(len as u32),
        Err(error) => reply.error(errno(&error)),
    }
}

pub(super) fn file_type(kind: FileType) -> fuser::FileType {
    match kind {
        FileType::Directory => fuser::FileType::Directory,
        FileType::Symlink => fuser::FileType::Symlink,
        FileType::Fifo => fuser::FileType::NamedPipe,
        FileType::Socket => fuser::FileType::Socket,
        FileType::CharacterDevice => fuser::FileType::CharDevice,
        FileType::BlockDevice => fuser::FileType::BlockDevice,
        FileType::RegularFile | FileType::Unknown => fuser::FileType::RegularFile,
    }
}

pub(super) fn node_type(kind: fuser::FileType) -> FileType {
    match kind {
        fuser::FileType::Directory => FileType::Directory,
        fuser::FileType::Symlink => FileType::Symlink,
        fuser::FileType::NamedPipe => FileType::Fifo,
        fuser::FileType::Socket => FileType::Socket,
        fuser::FileType::CharDevice => FileType::CharacterDevice,
        fuser::FileType::BlockDevice => FileType::BlockDevice,
        fuser::FileType::RegularFile => FileType::RegularFile,
    }
}

pub(super) fn attributes(ino: u64, metadata: &Metadata) -> FileAttr {
    let time = |secs: i64, nanos: i64| UNIX_EPOCH + Duration::new(secs.max(0) as u64, nanos as u32);
    let mtime = time(metadata.mtime(), metadata.mtime_nsec());
    FileAttr {
        ino: INodeNo(ino),
        size: metadata.len(),
        // Missing pages must not look like holes, which `tar` and `cp` would skip.
        blocks: metadata.len().div_ceil(SECTOR),
        atime: mtime,
        mtime,
        ctime: time(metadata.ctime(), metadata.ctime_nsec()),
        crtime: mtime,
        kind: file_type(FileType::from_raw_mode(metadata.mode())),
        perm: (metadata.mode() & 0o7777) as u16,
        nlink: metadata.nlink() as u32,
        uid: metadata.uid(),
        gid: metadata.gid(),
        rdev: 0,
        blksize: metadata.blksize() as u32,
        flags: 0,
    }
}

pub(super) fn timespec(time: Option<TimeOrNow>) -> Timespec {
    let (tv_sec, tv_nsec) = match time {
        None => (0, fs::UTIME_OMIT),
        Some(TimeOrNow::Now) => (0, fs::UTIME_NOW),
        Some(TimeOrNow::SpecificTime(time)) => {
            let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            (since.as_secs() as i64, since.subsec_nanos().into())
        }
    };
    Timespec { tv_sec, tv_nsec }
}
