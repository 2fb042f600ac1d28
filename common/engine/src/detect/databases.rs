//! Recognises the data directories of databases in a volume or another directory tree.

use std::{
    collections::VecDeque,
    fs,
    path::{Path, PathBuf},
};

/// Maximum number of directories of a volume that are searched for a database, from the top.
const SEARCHED_DIRS_MAX: usize = 64;
/// Maximum number of entries that are read in each of them.
const SEARCHED_ENTRIES_MAX: usize = 256;
/// The PostgreSQL image keeps its data up to two levels below the top of the volume.
const SEARCH_DEPTH: usize = 2;
/// Files that identify a data directory.
const MARKERS: [(&str, Database); 6] = [
    ("PG_VERSION", Database::Postgres),
    ("dump.rdb", Database::Redis),
    ("appendonlydir", Database::Redis),
    ("appendonly.aof", Database::Redis),
    ("ibdata1", Database::Other("MySQL or MariaDB")),
    ("WiredTiger", Database::Other("MongoDB")),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Database {
    Postgres,
    Redis,
    Other(&'static str),
}

impl Database {
    pub fn product(self) -> &'static str {
        match self {
            Self::Postgres => "PostgreSQL",
            Self::Redis => "Redis or Valkey",
            Self::Other(product) => product,
        }
    }

    /// The source that suits this database better than a copy of its files.
    pub fn better_source(self) -> &'static str {
        match self {
            Self::Postgres => "a PostgreSQL source with `method: replication` or a mapped `data_directory`",
            Self::Redis => "a Redis source",
            Self::Other(_) => "a command source that dumps it",
        }
    }
}

/// Finds the data directory of a database near the top of a volume. Symbolic links are not followed.
pub fn find_database(top: &Path) -> Option<(Database, PathBuf)> {
    let mut pending = VecDeque::from([(top.to_owned(), 0)]);
    for _ in 0..SEARCHED_DIRS_MAX {
        let (dir, depth) = pending.pop_front()?;
        if let Some((_, database)) = MARKERS
            .iter()
            .find(|(name, _)| dir.join(name).symlink_metadata().is_ok())
        {
            return Some((*database, dir));
        }
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        for entry in entries.take(SEARCHED_ENTRIES_MAX) {
            if depth < SEARCH_DEPTH && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push_back((entry.path(), depth + 1));
            }
        }
    }
    None
}
