//! Finds the data of running database servers that a `postmaster.pid` does not mark: WAL directories, tablespaces and
//! append-only files.

use rustix::fs::Stat;
use std::{
    collections::BTreeSet,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// The prefix of the subdirectory that a server creates in a tablespace's location, which can also hold other files.
pub const TABLESPACE_PREFIX: &[u8] = b"PG_";
/// Maximum number of tablespaces of one server that are recognised.
const TABLESPACES_MAX: usize = 256;

/// The resolved WAL directory and tablespaces of the server with this data directory.
pub fn linked_dirs(data_dir: &Path) -> Vec<PathBuf> {
    let locations = entries(&data_dir.join("pg_tblspc")).take(TABLESPACES_MAX);
    let tablespaces = locations
        .flat_map(|location| entries(&location.path()).take(TABLESPACES_MAX))
        .filter(|entry| entry.file_name().as_bytes().starts_with(TABLESPACE_PREFIX));
    tablespaces
        .map(|entry| entry.path())
        .chain([data_dir.join("pg_wal")])
        .filter_map(|dir| dir.canonicalize().ok())
        .collect()
}

/// The device and inode of each such directory and file.
#[derive(Default)]
pub(crate) struct ServerFiles(BTreeSet<(u64, u64)>);

impl ServerFiles {
    /// Inspects the servers outside containers. For those of other users, it needs `CAP_SYS_PTRACE`, which the unit for
    /// restores has.
    pub(crate) fn find() -> Self {
        let mut found = BTreeSet::new();
        let mut data_dirs = BTreeSet::new();
        for process in entries(Path::new("/proc")).map(|entry| entry.path()) {
            let program = fs::read_to_string(process.join("comm")).unwrap_or_default();
            let has_wal = match program.trim_end() {
                "postgres" | "postmaster" => true,
                "redis-server" | "valkey-server" => false,
                _ => continue,
            };
            let (Some(data_dir), Ok(account)) = (visible_target(&process.join("cwd")), process.metadata())
            else {
                continue;
            };
            let user = account.uid();
            // Each session of a server is a process.
            if has_wal && !data_dirs.insert((user, data_dir.clone())) {
                continue;
            }
            let paths = match has_wal {
                true => linked_dirs(&data_dir),
                false => append_only_paths(&process, &data_dir),
            };
            // Any user can start a process that resembles a server, so it counts only for that user's files.
            let own = paths
                .iter()
                .filter_map(|path| path.metadata().ok())
                .filter(|file| user == 0 || file.uid() == user);
            found.extend(own.map(|file| (file.dev(), file.ino())));
        }
        Self(found)
    }

    pub(crate) fn contains(&self, stat: &Stat) -> bool {
        self.0.contains(&(stat.st_dev, stat.st_ino))
    }
}

/// The append-only files that a process has open. One in a subdirectory is part of a set, so that directory is returned.
fn append_only_paths(process: &Path, data_dir: &Path) -> Vec<PathBuf> {
    let is_append_only = |path: PathBuf| path.extension().is_some_and(|extension| extension == "aof");
    entries(&process.join("fd"))
        .map(|descriptor| descriptor.path())
        .filter(|link| fs::read_link(link).is_ok_and(is_append_only))
        .filter_map(|link| visible_target(&link))
        .map(|file| match file.parent() {
            Some(dir) if dir.parent() == Some(data_dir) => dir.to_owned(),
            _ => file.clone(),
        })
        .collect()
}

/// The target of a link in `/proc`, if this process sees the same file at that path.
fn visible_target(link: &Path) -> Option<PathBuf> {
    let path = fs::read_link(link).ok()?;
    let (theirs, ours) = (link.metadata().ok()?, path.metadata().ok()?);
    ((theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino())).then_some(path)
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
