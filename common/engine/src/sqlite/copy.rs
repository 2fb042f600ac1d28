//! Makes a consistent copy of a database that may be in use.
//!
//! The files are copied byte for byte, which is several times faster than SQLite's backup API, and almost instant on a
//! file system with reflinks. A copy is accepted only if it equals the files after a crash at some instant. SQLite then
//! applies the copied log or journal to the copied database, as it would after that crash.
//!
//! The first attempt takes no lock and changes nothing in the database's directory. If a writer invalidates it, the
//! next attempt runs inside a read transaction in WAL mode, and otherwise waits for a pause between commits.

use super::{
    Failure,
    rollback::Database,
    watchdog::{Limit, Watchdog},
};
use crate::settled_stat::{SettledStat, is_changed};
use holdfast_core::format_size;
use holdfast_fs::{Disk, open_file, parent_dir, place_of};
use holdfast_restore::sqlite::{
    JOURNAL, JOURNAL_MAGIC, SHM, WAL, has_pending, is_in_wal_mode, is_locked_against, pending, stat_file,
};
use rusqlite::{Connection, OpenFlags};
use rustix::{
    fs::{FlockOperation, Stat, fcntl_lock},
    process::FlockType,
};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read as _, Seek as _},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{ffi::OsStrExt as _, fs::FileExt as _},
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long checkpoints may be held back in WAL mode. The log grows meanwhile.
const CHECKPOINTS_BLOCKED_MAX: Limit = Limit {
    duration: Duration::from_secs(600),
    explanation: "the limit for delaying checkpoints; read from a file system snapshot",
};
/// The number of plain copies. Each is followed by an attempt that allows for a writer.
const ROUNDS: usize = 3;
/// How long one round waits for a pause between commits.
const PAUSE_WAIT: Duration = Duration::from_secs(10);
/// How long one round waits for a read transaction to start.
const LOCK_WAIT: Duration = Duration::from_secs(3);
/// The pause between attempts to start one. It is short, because a busy writer leaves only short gaps.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The number of attempts inside one read transaction in WAL mode. The log can still be restarted once.
const WAL_ATTEMPTS: usize = 3;
/// The length of a log's header. It contains salts that change whenever the log is restarted.
pub(super) const WAL_HEADER_LEN: usize = 32;

/// Whether the file of the database `name` is consistent and complete without its side files, provided that it remains
/// unchanged from before this call until it has been read.
pub(crate) fn is_self_contained(dir: BorrowedFd<'_>, name: &[u8], file: impl AsFd) -> bool {
    let has = |suffix| stat_file(dir, &[name, suffix].concat()).is_some();
    // With `journal_mode` MEMORY or OFF, only the writer's lock shows that a transaction is unfinished.
    !has_pending(dir, name) && (has(WAL) || has(JOURNAL) || !is_locked_against(file, FlockType::ReadLock))
}

/// Copies the database `name` in `dir` to `copy_path`.
pub(super) fn run(
    dir: BorrowedFd<'_>,
    name: &[u8],
    copy_path: &Path,
    watchdog: &Watchdog,
) -> Result<(), Failure> {
    let source = Source {
        dir,
        name,
        file: open_file(dir, name)?,
        copy_path,
    };
    source.check_space()?;
    for _ in 0..ROUNDS {
        if source.copy_files()? || source.copy_busy(watchdog)? {
            return recover(copy_path);
        }
    }
    Err(Failure::Incomplete(
        "it kept changing for longer than a copy takes; switch it to WAL mode, stop the application with a hook, or read \
         from a file system snapshot"
.into(),
    ))
}

/// Opens a database for reading. `parameter` is added to its URI.
pub(super) fn open_read_only(path: &Path, parameter: &str) -> rusqlite::Result<Connection> {
    let encode = |byte: &u8| match byte {
        b'/' => "/".to_owned(),
        _ => format!("%{byte:02x}"),
    };
    let encoded: String = path.as_os_str().as_bytes().iter().map(encode).collect();
    let flags =
        OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NOFOLLOW;
    Connection::open_with_flags(format!("file:{encoded}?{parameter}"), flags)
}

struct Source<'s> {
    dir: BorrowedFd<'s>,
    name: &'s [u8],
    /// The database. It stays open, because closing it would release this process's locks.
    file: File,
    copy_path: &'s Path,
}

impl Source<'_> {
    fn check_space(&self) -> Result<(), Failure> {
        let sides = [WAL, JOURNAL].map(|suffix| pending(self.dir, self.name, suffix));
        let sizes = sides.iter().flatten().map(|stat| stat.st_size as u64);
        let needed = sizes.fold(self.file.metadata()?.len(), u64::saturating_add);
        let work_dir = parent_dir(self.copy_path);
        let disk = Disk::at(work_dir)?;
        if needed <= disk.usable() {
            return Ok(());
        }
        Err(Failure::Incomplete(format!(
            "the temporary copy needs {} of free space in {}",
            format_size(needed.saturating_add(disk.work_reserve())),
            parent_dir(work_dir).display()
        )))
    }

    /// Copies the database, and its log or journal if one is pending. Returns whether the copy is consistent.
    fn copy_files(&self) -> io::Result<bool> {
        self.remove_copied_side_files();
        let before = SettledStat::wait_for(&self.file)?;
        let is_unchanged =
            |before: &SettledStat, name: &[u8]| before.is_settled && self.is_unchanged(&before.stat, name);
        if let Some(wal) = self.open_pending(WAL)? {
            // Until the log is restarted, it only grows, and contains every page that a checkpoint writes to the
            // database. It therefore repairs the copy of the database, if it is copied afterwards.
            let header = wal_header(&wal);
            copy_file(&self.file, self.copy_path)?;
            copy_file(&wal, &self.side_copy_path(WAL))?;
            let current_header = self.open_pending(WAL)?.and_then(|wal| wal_header(&wal));
            let is_same_file =
                stat_file(self.dir, self.name).is_some_and(|now| now.st_ino == before.stat.st_ino);
            return Ok(match header {
                Some(_) => is_same_file && current_header == header,
                None => is_unchanged(&before, self.name),
            });
        }
        if let Some(journal) = self.open_pending(JOURNAL)? {
            let journal_before = SettledStat::wait_for(&journal)?;
            copy_file(&self.file, self.copy_path)?;
            copy_file(&journal, &self.side_copy_path(JOURNAL))?;
            let journal_name = [self.name, JOURNAL].concat();
            return Ok(is_unchanged(&before, self.name) && is_unchanged(&journal_before, &journal_name));
        }
        let is_self_contained = is_self_contained(self.dir, self.name, &self.file);
        // Copy even if the result is useless, so that the next attempt may find both files in memory.
        copy_file(&self.file, self.copy_path)?;
        Ok(is_self_contained && is_unchanged(&before, self.name))
    }

    /// Copies a database that is being written. Returns whether that succeeded.
    fn copy_busy(&self, watchdog: &Watchdog) -> Result<bool, Failure> {
        self.remove_copied_side_files();
        if !is_in_wal_mode(&self.file) {
            let database = Database {
                dir: self.dir,
                name: self.name,
                file: &self.file,
            };
            let copy = File::options().read(true).write(true).open(self.copy_path)?;
            return Ok(database.converge(&copy, PAUSE_WAIT)?);
        }
        let path = place_of(self.dir)?.join(OsStr::from_bytes(self.name));
        let started = Instant::now();
        while started.elapsed() < LOCK_WAIT {
            let copied = watchdog.within(CHECKPOINTS_BLOCKED_MAX, || self.copy_in_wal_mode(&path))?;
            if let Some(is_consistent) = copied {
                return Ok(is_consistent);
            }
            std::thread::park_timeout(LOCK_POLL_INTERVAL);
        }
        Ok(false)
    }

    /// Returns `None` if the database is locked.
    fn copy_in_wal_mode(&self, path: &Path) -> io::Result<Option<bool>> {
        // In WAL mode, this lock is equivalent to that of an open connection. It keeps the application's last
        // connection from checkpointing and deleting the side files.
        if fcntl_lock(&self.file, FlockOperation::NonBlockingLockShared).is_err() {
            return Ok(None);
        }
        let copy = || {
            for _ in 0..WAL_ATTEMPTS {
                // SQLite would create a missing log, which the application might be unable to use.
                let has = |suffix| stat_file(self.dir, &[self.name, suffix].concat()).is_some();
                if has(WAL) && has(SHM) {
                    let Some(_reader) = begin_read(path) else {
                        return Ok(None);
                    };
                    for _ in 1..WAL_ATTEMPTS {
                        if self.copy_files()? {
                            return Ok(Some(true));
                        }
                    }
                    return self.copy_files().map(Some);
                }
                if self.copy_files()? {
                    return Ok(Some(true));
                }
            }
            Ok(Some(false))
        };
        let copied = copy();
        fcntl_lock(&self.file, FlockOperation::NonBlockingUnlock)?;
        copied
    }

    fn is_unchanged(&self, before: &Stat, name: &[u8]) -> bool {
        stat_file(self.dir, name).is_some_and(|now| now.st_ino == before.st_ino && !is_changed(before, &now))
    }

    fn open_pending(&self, suffix: &[u8]) -> io::Result<Option<File>> {
        if pending(self.dir, self.name, suffix).is_none() {
            return Ok(None);
        }
        match open_file(self.dir, &[self.name, suffix].concat()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn side_copy_path(&self, suffix: &[u8]) -> PathBuf {
        side_path(self.copy_path, suffix)
    }

    fn remove_copied_side_files(&self) {
        for suffix in [WAL, JOURNAL] {
            let _ = fs::remove_file(self.side_copy_path(suffix));
        }
    }
}

fn side_path(database: &Path, suffix: &[u8]) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(OsStr::from_bytes(suffix));
    path.into()
}

pub(super) fn wal_header(wal: &File) -> Option<[u8; WAL_HEADER_LEN]> {
    let mut header = [0; WAL_HEADER_LEN];
    wal.read_exact_at(&mut header, 0).ok().map(|()| header)
}

/// Copies as many bytes as `from` has now. An earlier copy is overwritten, which is faster than allocating a new one.
fn copy_file(mut from: &File, to: &Path) -> io::Result<()> {
    let mut copy = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(to)?;
    let len = from.metadata()?.len();
    from.rewind()?;
    let copied = io::copy(&mut from.take(len), &mut copy)?;
    copy.set_len(copied)
}

/// Starts a read transaction without waiting, and without writing to any file. It lasts until the connection is dropped.
fn begin_read(path: &Path) -> Option<Connection> {
    let connection = open_read_only(path, "readonly_shm=1").ok()?;
    connection.busy_timeout(Duration::ZERO).ok()?;
    connection.execute_batch("BEGIN").ok()?;
    read_header(&connection).ok()?;
    Some(connection)
}

/// Reads the first page without parsing the schema.
fn read_header(connection: &Connection) -> rusqlite::Result<()> {
    connection.query_row("PRAGMA schema_version", [], |_| Ok(()))
}

/// Applies the copied log or journal to the copied database.
fn recover(copy_path: &Path) -> Result<(), Failure> {
    let dir = File::open(parent_dir(copy_path))?;
    let name = copy_path.file_name().unwrap_or_default().as_bytes();
    if !has_pending(&dir, name) {
        return Ok(());
    }
    // Such a journal ends with the path of a super-journal, which SQLite would read and might delete.
    if let Ok(journal) = File::open(side_path(copy_path, JOURNAL)) {
        let mut tail = [0; JOURNAL_MAGIC.len()];
        journal.read_exact_at(
            &mut tail,
            journal
                .metadata()?
                .len()
                .saturating_sub(JOURNAL_MAGIC.len() as u64),
        )?;
        if tail == JOURNAL_MAGIC {
            return Err(Failure::Incomplete(
                "it has an unfinished transaction that spans several databases; start its application".into(),
            ));
        }
    }
    let connection = Connection::open_with_flags(copy_path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    read_header(&connection)?;
    // The copy is temporary. This statement fails if the schema is corrupt, which must not prevent a backup.
    let _ = connection.execute_batch("PRAGMA synchronous = OFF");
    // Closing the only connection checkpoints the log and deletes it.
    connection.close().map_err(|(_, error)| error)?;
    if has_pending(&dir, name) {
        return Err(Failure::Incomplete(
            "its log could not be applied to the copy".into(),
        ));
    }
    Ok(())
}
