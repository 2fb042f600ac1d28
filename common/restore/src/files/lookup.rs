//! Inspects existing entries in the target, to decide which step the restore takes for each.

use crate::{
    plan::{Conflict, ExistingEntry, ExistingKind, Rules, Step, decide},
    sqlite,
};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use rustix::{
    fs::{self, AtFlags, FileType, Stat},
    io::Errno,
    process::{Pid, test_kill_process},
    time::{ClockId, clock_gettime},
};
use std::{io::Read as _, os::fd::BorrowedFd};

/// Sets of names that identify a directory as Holdfast's own: a store, an agent's state, a controller's data and
/// identity, and an administrator's keys.
const HOLDFAST_DIR_MARKERS: [&[&str]; 6] = [
    &[holdfast_fs::OWN_DIR_MARKER],
    &[holdfast_store::MARKER],
    &["identity/agent.json"],
    &["raft", "catalog", "lock"],
    &["issuing-ca.pem", "controller.pem", "cluster.toml"],
    &["keyring", "context.toml"],
];

/// Whether a running database server uses this very directory, and not the one from which it was copied.
pub(super) fn has_running_server(dir: BorrowedFd<'_>) -> bool {
    /// The first two lines have the server's PID and its data directory.
    const HEAD_LEN_MAX: u64 = 8192;
    let is_running = || {
        let mut head = String::new();
        let file = holdfast_fs::open_file(dir, b"postmaster.pid").ok()?;
        file.take(HEAD_LEN_MAX).read_to_string(&mut head).ok()?;
        let mut lines = head.lines();
        let pid = Pid::from_raw(lines.next()?.parse().ok().filter(|pid| *pid > 0)?)?;
        let (named, own) = (fs::stat(lines.next()?).ok()?, fs::fstat(dir).ok()?);
        let is_same = (named.st_dev, named.st_ino) == (own.st_dev, own.st_ino);
        Some(is_same && test_kill_process(pid) != Err(Errno::SRCH))
    };
    is_running() == Some(true)
}

/// The status of an entry, without following a symlink or triggering an automount. `None` only if it certainly does not
/// exist.
pub(super) fn try_stat(dir: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<Option<Stat>> {
    match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Like `try_stat`, for callers that can safely treat an error as absence.
pub(super) fn stat(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Stat> {
    try_stat(dir, name).ok().flatten()
}

/// The time at which a restore began planning, by the clock that the kernel uses for file times.
#[derive(Debug, Clone, Copy)]
pub(super) struct StartTime(Timestamp);

impl StartTime {
    #[allow(
        clippy::disallowed_methods,
        reason = "compared with file times, which a test clock cannot change"
    )]
    pub(super) fn now() -> Self {
        let now = clock_gettime(ClockId::Realtime);
        Self(Timestamp {
            secs: now.tv_sec,
            nanos: u32::try_from(now.tv_nsec).unwrap_or(0),
        })
    }

    /// Whether the file's content was written after this time, so that the restore plan may be out of date.
    ///
    /// The change time alone is not enough, because it also advances when the restore changes other links of the file.
    /// Two kinds of times do not count as a write: a modification time after the change time, which was set explicitly,
    /// and a time in the future, which comes from another clock.
    pub(super) fn precedes_modification_of(self, stat: &Stat) -> bool {
        let (mtime, ctime) = times(stat);
        kind(stat) != FileType::Directory && self.0 < mtime && mtime <= ctime && ctime <= Self::now().0
    }
}

pub(super) fn kind(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Modification time and change time.
#[allow(
    clippy::unnecessary_cast,
    reason = "the field types differ between architectures"
)]
pub(super) fn times(stat: &Stat) -> (Timestamp, Timestamp) {
    let time = |secs, nanos| Timestamp { secs, nanos };
    (
        time(stat.st_mtime as i64, stat.st_mtime_nsec as u32),
        time(stat.st_ctime as i64, stat.st_ctime_nsec as u32),
    )
}

/// The magic number of a file system, as in `statfs(2)`.
pub(super) fn file_system(file: BorrowedFd<'_>) -> Option<u64> {
    // The field's type differs between architectures, but the values fit in all of them.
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

/// Whether a directory holds Holdfast's own state, which is needed to read or continue backups.
pub(super) fn is_holdfast_dir(parent: BorrowedFd<'_>, name: &[u8]) -> bool {
    let has_marker = |marker: &&str| {
        !matches!(
            try_stat(parent, &[name, b"/", marker.as_bytes()].concat()),
            Ok(None) | Err(Errno::ACCESS | Errno::LOOP)
        )
    };
    HOLDFAST_DIR_MARKERS
        .iter()
        .any(|markers| markers.iter().all(has_marker))
}

/// The conflict that prevents using `name` as an ancestor directory of a tree. Ancestors never replace an existing
/// entry.
pub(super) fn ancestor_conflict(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Conflict> {
    match kind(&stat(dir, name)?) {
        FileType::Directory => None,
        FileType::Symlink => Some(Conflict::Link),
        _ => Some(Conflict::NotADir),
    }
}

/// Decides the step for an entry in a directory of the target. Also returns the status of the existing entry, if any.
/// `is_named` is set if the entry was requested explicitly, and not just as part of its directory.
pub(super) fn decide_step(
    dir: BorrowedFd<'_>,
    entry: &Entry,
    is_named: bool,
    rules: Rules,
) -> (Step, Option<Stat>) {
    let name = &entry.name[..];
    let is_dir = matches!(entry.kind, EntryKind::Dir { .. });
    let found = match try_stat(dir, name) {
        Ok(found) => found,
        Err(errno) => return (Step::Refuse(Conflict::Unknown(errno)), None),
    };
    // Commits to a SQLite database in WAL mode change only its log.
    let log_mtime = found
        .filter(|found| kind(found).is_file() && sqlite::is_database_size(found.st_size as u64))
        .and_then(|_| sqlite::pending(dir, name, sqlite::WAL))
        .map(|log| times(&log).0);
    let existing = found.as_ref().map(|found| ExistingEntry {
        mtime: log_mtime.map_or(times(found).0, |log_mtime| log_mtime.max(times(found).0)),
        kind: match kind(found) {
            FileType::Directory if is_holdfast_dir(dir, name) => ExistingKind::HoldfastDir,
            FileType::Directory => ExistingKind::Dir,
            FileType::Symlink if is_dir => match fs::statat(dir, name, AtFlags::NO_AUTOMOUNT) {
                Ok(link_target) if kind(&link_target) == FileType::Directory => ExistingKind::LinkToDir,
                Ok(_) => ExistingKind::Other,
                Err(_) => ExistingKind::DanglingLink,
            },
            _ => ExistingKind::Other,
        },
    });
    // A modification time that was in the future at backup time must not make existing files look older, so cap it at
    // the change time if one was recorded.
    let snapshot_mtime = if entry.ctime.secs > 0 {
        entry.mtime.min(entry.ctime)
    } else {
        entry.mtime
    };
    (decide(is_dir, snapshot_mtime, existing, is_named, rules), found)
}
