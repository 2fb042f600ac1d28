//! Records the data that applications were using during a run.

use crate::{
    selection::{Selection, has_database_name},
    settled_stat::FileTime,
    sqlite::LockedInodes,
};
use holdfast_restore::sqlite;
use parking_lot::Mutex;
use rustix::fs::Stat;
use std::{os::fd::OwnedFd, path::PathBuf, sync::OnceLock};

/// Maximum number of paths in each list. It exceeds the number of gaps that a snapshot records one by one.
const LISTED_MAX: usize = 64;

/// The first paths that were recorded.
#[derive(Default)]
pub(crate) struct PathList(Mutex<Vec<Vec<u8>>>);

impl PathList {
    pub fn add(&self, path: Vec<u8>) {
        let mut paths = self.0.lock();
        if paths.len() < LISTED_MAX && !paths.contains(&path) {
            paths.push(path);
        }
    }

    /// The recorded directory that contains `path`.
    pub fn containing(&self, path: &[u8]) -> Option<Vec<u8>> {
        let contains = |dir: &&Vec<u8>| {
            path.strip_prefix(&dir[..])
                .is_some_and(|rest| rest.starts_with(b"/"))
        };
        self.0.lock().iter().find(contains).cloned()
    }

    pub fn into_sorted(self) -> Vec<Vec<u8>> {
        let mut paths = self.0.into_inner();
        paths.sort();
        paths
    }
}

/// What a run knows about data that is in use.
#[derive(Default)]
pub(crate) struct LiveData {
    /// The directory for the temporary copy of a SQLite database. It is locked while a copy exists, so that a run needs
    /// space for only one. Without it, databases are read like other files.
    pub copy_dir: Option<Mutex<PathBuf>>,
    /// The files that changed while they were read.
    pub changed: PathList,
    /// The data directories of running database servers, and the tablespaces and WAL directories of any server.
    pub server_dirs: PathList,
    /// Those in which a file changed while it was read.
    pub busy_server_dirs: PathList,
    /// The skipped mount points that may hold data.
    pub remote_mounts: PathList,
    /// The recovery kits that were skipped.
    pub kits: PathList,
    /// Whether the parent trees are those of this backup's first pass.
    pub is_second_pass: bool,
    pub started_at: FileTime,
    locked: OnceLock<LockedInodes>,
}

impl LiveData {
    /// Begins a scan of `selection`. `copy_dir` is a private path for temporary copies.
    pub fn for_pass(selection: &Selection, copy_dir: PathBuf, is_second_pass: bool) -> Self {
        for root in selection.roots.iter().filter(|_| !is_second_pass) {
            root.first_pass.take_unmerged();
        }
        Self {
            copy_dir: Some(Mutex::new(copy_dir)),
            is_second_pass,
            started_at: FileTime::now(),
            ..Self::default()
        }
    }

    /// Whether a file may be a database with commits in a hidden log, which change none of its timestamps.
    pub fn may_have_hidden_log(&self, dir: &OwnedFd, name: &[u8], stat: &Stat) -> bool {
        sqlite::is_database_size(stat.st_size as u64)
            && (has_database_name(name) || self.locked.get_or_init(LockedInodes::read).contains(stat.st_ino))
            && sqlite::usage(dir, name) == sqlite::Usage::OpenWithHiddenLog
    }
}
