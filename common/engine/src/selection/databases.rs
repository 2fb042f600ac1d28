//! Collects the database files near the top of a root. Each is tracked as an item, because an application that starts
//! with a new database loses its data although few files change.

use parking_lot::Mutex;
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Maximum number of tracked files in one root. If it has more, none is tracked.
const FILES_MAX: usize = 32;
/// Maximum number of directories between the root and a tracked file. Deeper databases are mostly caches.
const DEPTH_MAX: usize = 2;
/// A path with this many consecutive digits probably names a dated copy, which is deleted routinely.
const DATE_DIGITS: usize = 4;
/// Files are recognised by name, because unchanged ones are not opened.
const EXTENSIONS: [&[u8]; 4] = [b".db", b".db3", b".sqlite", b".sqlite3"];

pub(crate) fn has_database_name(name: &[u8]) -> bool {
    EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

/// The database files that the engine has found in a root, each with its relative path and size.
#[derive(Debug, Default)]
pub(crate) struct Databases(Mutex<Vec<(PathBuf, u64)>>);

impl Databases {
    /// Records the file `name` in `dir`, which is relative to the root, if it is a database to track.
    pub fn note(&self, dir: &Path, name: &[u8], size: u64) {
        if !has_database_name(name) || dir.iter().count() > DEPTH_MAX {
            return;
        }
        let path = dir.join(OsStr::from_bytes(name));
        let mut runs = path.as_os_str().as_bytes().windows(DATE_DIGITS);
        let is_dated = runs.any(|run| run.iter().all(u8::is_ascii_digit));
        let mut files = self.0.lock();
        if !is_dated && files.len() <= FILES_MAX {
            files.push((path, size));
        }
    }

    /// Removes and returns the recorded files; `None` if there were too many.
    pub fn take(&self) -> Option<Vec<(PathBuf, u64)>> {
        let files = std::mem::take(&mut *self.0.lock());
        (files.len() <= FILES_MAX).then_some(files)
    }
}
