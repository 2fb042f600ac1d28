//! Recognises SQLite databases and their *side files*: the write-ahead log, the rollback journal and the shared-memory
//! index. SQLite applies a log or journal to whatever database has the matching name, so backups and restores must treat
//! these files as one unit. The formats are described at <https://sqlite.org/fileformat.html>.

use rustix::{
    fs::{self, AtFlags, FileType, Stat},
    process::{Flock, FlockType, Pid, fcntl_getlk},
};
use std::os::fd::AsFd;

/// The first bytes of a database that is not encrypted.
pub const HEADER: &[u8] = b"SQLite format 3\0";
/// The suffix of the write-ahead log, which holds commits that the database file lacks.
pub const WAL: &[u8] = b"-wal";
/// The suffix of the rollback journal, which holds the pages that an unfinished transaction has overwritten.
pub const JOURNAL: &[u8] = b"-journal";
/// The suffix of the log's index, which SQLite rebuilds.
pub const SHM: &[u8] = b"-shm";
/// The suffixes of all side files.
pub const SUFFIXES: [&[u8]; 3] = [WAL, JOURNAL, SHM];
/// The first bytes of a journal that must be rolled back.
pub const JOURNAL_MAGIC: &[u8] = b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7";
/// The first bytes of a log. The next byte specifies the byte order of its checksums.
const WAL_MAGIC: &[u8] = b"\x37\x7f\x06";
/// The offset of the byte in a database's header that is 2 in WAL mode.
const READ_VERSION_OFFSET: u64 = 19;
/// Every page size is a multiple of this.
const PAGE_SIZE_MIN: u64 = 512;

/// Returns the name of the database to which `name` would belong, if it has the suffix of a side file.
pub fn database_of(name: &[u8]) -> Option<&[u8]> {
    let database = SUFFIXES.iter().find_map(|suffix| name.strip_suffix(*suffix));
    database.filter(|database| !database.is_empty())
}

/// Whether a file of this size can be a database. This rules out most files without opening them.
pub fn is_database_size(size: u64) -> bool {
    size > 0 && size.is_multiple_of(PAGE_SIZE_MIN)
}

/// Whether an open file starts with `magic`, which must not be longer than [`HEADER`].
pub fn starts_with(file: impl AsFd, magic: &[u8]) -> bool {
    let mut head = [0; HEADER.len()];
    rustix::io::pread(file, &mut head, 0).is_ok_and(|len| head[..len].starts_with(magic))
}

/// The status of `name`, if it is a regular file.
pub fn stat_file(dir: impl AsFd, name: &[u8]) -> Option<Stat> {
    let stat = fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT).ok()?;
    FileType::from_raw_mode(stat.st_mode).is_file().then_some(stat)
}

/// Whether `name` is a database.
pub fn is_database(dir: impl AsFd, name: &[u8]) -> bool {
    stat_file(&dir, name).is_some()
        && holdfast_fs::open_file(dir, name).is_ok_and(|file| starts_with(file, HEADER))
}

/// The status of the log or the journal of the database `name`, if it is *pending*: SQLite would apply it to the
/// database. A file that cannot be opened counts as pending.
pub fn pending(dir: impl AsFd, name: &[u8], suffix: &[u8]) -> Option<Stat> {
    let side_name = [name, suffix].concat();
    let stat = stat_file(&dir, &side_name).filter(|stat| stat.st_size > 0)?;
    let magic = if suffix == WAL { WAL_MAGIC } else { JOURNAL_MAGIC };
    let is_pending = holdfast_fs::open_file(dir, &side_name).map_or(true, |file| starts_with(file, magic));
    is_pending.then_some(stat)
}

/// Whether the database `name` has a pending log or journal.
pub fn has_pending(dir: impl AsFd, name: &[u8]) -> bool {
    pending(&dir, name, WAL).is_some() || pending(&dir, name, JOURNAL).is_some()
}

/// Whether another process holds a lock on the file that conflicts with a lock of type `wanted`.
pub fn is_locked_against(file: impl AsFd, wanted: FlockType) -> bool {
    matches!(fcntl_getlk(file, &Flock::from(wanted)), Ok(Some(_)))
}

/// Whether an open database is in WAL mode.
pub fn is_in_wal_mode(file: impl AsFd) -> bool {
    let mut version = [0];
    rustix::io::pread(file, &mut version, READ_VERSION_OFFSET).is_ok() && version == [2]
}

/// What SQLite's locks show about a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// No lock is held. An idle connection with a rollback journal holds none.
    Unlocked,
    /// A process has it open.
    Open,
    /// A process has it open in WAL mode, and the log is not beside it. SQLite puts the log beside the path that the
    /// application opened, which differs in a container that mounts only this file. A connection that is being opened or
    /// closed looks the same for a moment.
    OpenWithHiddenLog,
}

/// Tests the locks of the database `name`, whichever of its files exist. This releases the caller's own locks on them.
pub fn usage(dir: impl AsFd, name: &[u8]) -> Usage {
    let open = |suffix: &[u8]| {
        let name = [name, suffix].concat();
        stat_file(&dir, &name).and_then(|_| holdfast_fs::open_file(&dir, &name).ok())
    };
    // The index remains locked if the database was deleted, or if its application lost that lock by copying the file.
    if open(SHM).is_some_and(|index| is_locked_against(index, FlockType::WriteLock)) {
        return Usage::Open;
    }
    let Some(file) = open(b"") else {
        return Usage::Unlocked;
    };
    let Ok(Some(lock)) = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)) else {
        return Usage::Unlocked;
    };
    // An encrypted database is recognised only by its side files.
    if !starts_with(&file, HEADER) {
        return if has_pending(&dir, name) {
            Usage::Open
        } else {
            Usage::Unlocked
        };
    }
    // A log here may be a leftover of a program on the host. A process in another container has no ID here.
    let is_log_hidden = || {
        stat_file(&dir, &[name, WAL].concat()).is_none()
            || (lock.typ == FlockType::ReadLock && lock.pid.is_none_or(|pid| mounts_file(pid, name)))
    };
    if is_in_wal_mode(&file) && is_log_hidden() {
        Usage::OpenWithHiddenLog
    } else {
        Usage::Open
    }
}

/// Whether a process sees a bind mount of a file with this name.
fn mounts_file(process: Pid, name: &[u8]) -> bool {
    let table = std::fs::read(format!("/proc/{}/mountinfo", process.as_raw_nonzero())).unwrap_or_default();
    holdfast_fs::parse_mounts(&table).any(|mount| {
        mount
            .root
            .file_name()
            .is_some_and(|file| file.as_encoded_bytes() == name)
    })
}
