//! What has a name in the target, as far as the choice of a step needs to know it.

use crate::plan::{Conflict, Rules, Step, There, ThereKind, decide};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use rustix::{
    fs::{self, AtFlags, FileType, Stat},
    io::Errno,
    time::{ClockId, clock_gettime},
};
use std::os::fd::BorrowedFd;

/// Names that together mark a directory as Holdfast's own: a store, an agent's state, a controller's data and identity, an admin's keys.
const OWN_MARKS: [&[&str]; 5] = [
    &[holdfast_store::MARKER],
    &["identity/agent.json"],
    &["raft", "catalog", "lock"],
    &["issuing-ca.pem", "controller.pem", "cluster.toml"],
    &["sealing-key.txt", "context.toml"],
];

/// The name itself, not what a link or an automounter would bring; none only where there surely is nothing.
pub(super) fn try_stat(dir: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<Option<Stat>> {
    match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// The same where nothing is lost by an error.
pub(super) fn stat(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Stat> {
    try_stat(dir, name).ok().flatten()
}

/// When a restore began to plan, by the clock that the kernel dates files with.
#[derive(Debug, Clone, Copy)]
pub(super) struct Began(Timestamp);

impl Began {
    #[allow(
        clippy::disallowed_methods,
        reason = "compared with times of files, which no test moves"
    )]
    pub(super) fn now() -> Self {
        let now = clock_gettime(ClockId::Realtime);
        Self(Timestamp {
            secs: now.tv_sec,
            nanos: u32::try_from(now.tv_nsec).unwrap_or(0),
        })
    }

    /// Whether content was written since, of which the plan may not know. The change time alone also moves by what the restore does to
    /// other names of the file; a modification time beyond it was set by hand, and one in the future by another clock.
    pub(super) fn precedes(self, stat: &Stat) -> bool {
        let (mtime, ctime) = times(stat);
        kind(stat) != FileType::Directory && self.0 < mtime && mtime <= ctime && ctime <= Self::now().0
    }
}

pub(super) fn kind(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Modification time and change time.
#[allow(clippy::unnecessary_cast, reason = "times have other types on other machines")]
pub(super) fn times(stat: &Stat) -> (Timestamp, Timestamp) {
    let time = |secs, nanos| Timestamp { secs, nanos };
    (
        time(stat.st_mtime as i64, stat.st_mtime_nsec as u32),
        time(stat.st_ctime as i64, stat.st_ctime_nsec as u32),
    )
}

/// The magic number of a file system, as in `statfs(2)`.
pub(super) fn file_system(file: BorrowedFd<'_>) -> Option<u64> {
    // The field's type is another on each architecture; the values fit all.
    fs::fstatfs(file)
        .ok()
        .map(|found| found.f_type as u64 & 0xffff_ffff)
}

/// Magic numbers of file systems.
pub(super) mod magic {
    pub(crate) const BTRFS: u64 = 0x9123_683e;
    pub(crate) const EXFAT: u64 = 0x2011_bab0;
    /// ext2, ext3 and ext4.
    pub(crate) const EXT: u64 = 0xef53;
    pub(crate) const FAT: u64 = 0x4d44;
    pub(crate) const TMPFS: u64 = 0x0102_1994;
    pub(crate) const XFS: u64 = 0x5846_5342;
}

/// Whether a directory holds Holdfast's own state, without which backups cannot be read or do not go on.
pub(super) fn is_own(above: BorrowedFd<'_>, name: &[u8]) -> bool {
    let has = |mark: &&str| {
        !matches!(
            try_stat(above, &[name, b"/", mark.as_bytes()].concat()),
            Ok(None) | Err(Errno::ACCESS | Errno::LOOP)
        )
    };
    OWN_MARKS.iter().any(|marks| marks.iter().all(has))
}

/// What keeps a name from being passed through on the way to a tree. Nothing is replaced there.
pub(super) fn in_the_way(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Conflict> {
    match kind(&stat(dir, name)?) {
        FileType::Directory => None,
        FileType::Symlink => Some(Conflict::Link),
        _ => Some(Conflict::NoDir),
    }
}

/// What happens to an entry in a directory of the target, and what has its name there.
pub(super) fn step(dir: BorrowedFd<'_>, entry: &Entry, is_named: bool, rules: Rules) -> (Step, Option<Stat>) {
    let name = &entry.name[..];
    let is_dir = matches!(entry.kind, EntryKind::Dir { .. });
    let found = match try_stat(dir, name) {
        Ok(found) => found,
        Err(errno) => return (Step::Refuse(Conflict::Unknown(errno)), None),
    };
    let there = found.as_ref().map(|found| There {
        mtime: times(found).0,
        kind: match kind(found) {
            FileType::Directory if is_own(dir, name) => ThereKind::OwnDir,
            FileType::Directory => ThereKind::Dir,
            FileType::Symlink if is_dir => match fs::statat(dir, name, AtFlags::NO_AUTOMOUNT) {
                Ok(behind) if kind(&behind) == FileType::Directory => ThereKind::LinkToDir,
                Ok(_) => ThereKind::Other,
                Err(_) => ThereKind::DanglingLink,
            },
            _ => ThereKind::Other,
        },
    });
    // A time that lay in the future when it was saved makes nothing older.
    let saved = if entry.ctime.secs > 0 {
        entry.mtime.min(entry.ctime)
    } else {
        entry.mtime
    };
    (decide(is_dir, saved, there, is_named, rules), found)
}
