//! Records the data that applications were using during a run, and recognises the side files of SQLite databases.

use super::Shared;
use crate::selection::{Rules, open_beneath};
use holdfast_core::Names;
use holdfast_restore_core::sqlite;
use parking_lot::Mutex;
use rustix::{
    fs::{OFlags, Stat},
    io::Errno,
    process::FlockType,
};
use std::{
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

/// Maximum number of paths in each list.
const LISTED_MAX: usize = 10;

/// The first paths that were recorded.
#[derive(Default)]
pub(super) struct PathList(Mutex<Vec<Vec<u8>>>);

impl PathList {
    pub fn add(&self, path: Vec<u8>) {
        let mut paths = self.0.lock();
        if paths.len() < LISTED_MAX && !paths.contains(&path) {
            paths.push(path);
        }
    }

    pub fn into_sorted(self) -> Vec<Vec<u8>> {
        let mut paths = self.0.into_inner();
        paths.sort();
        paths
    }
}

/// What a run knows about data that is in use.
#[derive(Default)]
pub(super) struct LiveData {
    /// The directory for the temporary copy of a SQLite database. It is locked while a copy exists, so that a run needs
    /// space for only one. Without it, databases are read like other files.
    pub copy_dir: Option<Mutex<PathBuf>>,
    /// The files that changed while they were read.
    pub changed: PathList,
    /// The data directories of running database servers.
    pub server_dirs: PathList,
}

/// Whether each SQLite database below a root is stored as one consistent file.
pub(super) fn merges_databases(shared: &Shared, rules: &Rules) -> bool {
    shared.live.copy_dir.is_some() && matches!(rules, Rules::Ignore(_))
}

/// Whether the regular file `name` in `dir` is a SQLite database. Fails only if that is unknown because of a lease.
pub(super) fn is_database(shared: &Shared, dir: &OwnedFd, name: &[u8]) -> rustix::io::Result<bool> {
    let Some(stat) = sqlite::stat_file(dir, name) else {
        return Ok(false);
    };
    let open = |flags| open_beneath(dir, Path::new(OsStr::from_bytes(name)), flags);
    match shared
        .access_times
        .open(stat.st_uid, OFlags::RDONLY | OFlags::NONBLOCK, open)
    {
        Err(Errno::AGAIN) => Err(Errno::AGAIN),
        opened => Ok(opened.is_ok_and(|file| sqlite::starts_with(file, sqlite::HEADER))),
    }
}

/// Whether the name at `index` has a pending log or journal, and may therefore have changed without a new timestamp.
pub(super) fn has_pending_side_file(dir: &OwnedFd, names: &Names, index: usize) -> bool {
    let Some((name, _)) = names.get(index) else {
        return false;
    };
    // The names are sorted, so those with this prefix follow directly.
    for (next, _) in (index + 1..names.len()).filter_map(|index| names.get(index)) {
        match next.strip_prefix(name).and_then(<[u8]>::first) {
            Some(b'-') => return sqlite::has_pending(dir, name),
            Some(byte) if *byte < b'-' => {}
            _ => return false,
        }
    }
    names.is_cut() && sqlite::has_pending(dir, name)
}

/// Whether a regular file shows that a database server is using its directory.
pub(super) fn marks_running_server(dir: &OwnedFd, name: &[u8], stat: &Stat) -> bool {
    match name {
        // PostgreSQL and InnoDB delete these files at shutdown, and MongoDB empties its file.
        b"postmaster.pid" | b"ibtmp1" => true,
        b"mongod.lock" => stat.st_size > 0,
        b"ibdata1" | b"WiredTiger.lock" => holdfast_fs::open_file(dir, name)
            .is_ok_and(|file| sqlite::is_locked_against(file, FlockType::ReadLock)),
        _ => false,
    }
}

/// Whether the root at `index` is a side file of a database that is another root.
pub(super) fn is_side_file_root(shared: &Shared, index: usize) -> bool {
    let roots = &shared.settings.selection.roots;
    let Some(database) = sqlite::database_of(&roots[index].path) else {
        return false;
    };
    let mut databases = roots.iter().filter(|root| root.path == database);
    databases.any(|root| {
        merges_databases(shared, &root.rules)
            && root
                .file
                .as_ref()
                .is_some_and(|name| is_database(shared, &root.dir, name) == Ok(true))
    })
}
