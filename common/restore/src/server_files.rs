//! Finds the data of running database servers: data directories, WAL directories, tablespaces and append-only files.

use rustix::fs::{Mode, OFlags, ResolveFlags, Stat, open, openat2};
use std::{
    collections::BTreeSet,
    fs,
    os::{
        fd::AsRawFd as _,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
};

/// The prefix of the subdirectory that a server creates in a tablespace's location, which can also hold other files.
pub const TABLESPACE_PREFIX: &[u8] = b"PG_";
/// Maximum number of tablespaces of one server that are recognised.
const TABLESPACES_MAX: usize = 256;

/// The resolved WAL directory and tablespaces of the server with this data directory.
pub fn linked_dirs(data_dir: &Path) -> Vec<PathBuf> {
    let mut dirs =
        Vec::from_iter(tablespace_links(data_dir).flat_map(|link| tablespaces(&data_dir.join(link))));
    dirs.push(data_dir.join("pg_wal"));
    dirs.iter().filter_map(|dir| dir.canonicalize().ok()).collect()
}

/// The links to the locations of tablespaces, relative to the data directory.
fn tablespace_links(data_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let links = entries(&data_dir.join("pg_tblspc")).take(TABLESPACES_MAX);
    links.map(|link| Path::new("pg_tblspc").join(link.file_name()))
}

fn tablespaces(location: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(location)
        .take(TABLESPACES_MAX)
        .filter(|entry| entry.file_name().as_bytes().starts_with(TABLESPACE_PREFIX))
        .map(|entry| entry.path())
}

/// The device and inode of each such directory and file.
#[derive(Default)]
pub(crate) struct ServerFiles(BTreeSet<(u64, u64)>);

impl ServerFiles {
    /// Inspects the servers on this host, including those in containers. For those of other users, it needs
    /// `CAP_SYS_PTRACE`, which the unit for restores has.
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
            let (Ok(data_dir), Ok(account)) = (process.join("cwd").metadata(), process.metadata()) else {
                continue;
            };
            let user = account.uid();
            // Each session of PostgreSQL is a process, but several Redis servers can share a directory.
            let server = (user, data_dir.dev(), data_dir.ino());
            if has_wal && data_dirs.contains(&server) {
                continue;
            }
            let files = match has_wal {
                true => cluster_dirs(&process).inspect(|_| _ = data_dirs.insert(server)),
                false => append_only_files(&process),
            };
            // Any user can start a process that resembles a server, so it counts only for that user's files.
            let own = files
                .into_iter()
                .flatten()
                .filter(|file| user == 0 || file.uid() == user);
            found.extend(own.map(|file| (file.dev(), file.ino())));
        }
        Self(found)
    }

    pub(crate) fn contains(&self, stat: &Stat) -> bool {
        self.0.contains(&(stat.st_dev, stat.st_ino))
    }
}

/// The data directory, WAL directory and tablespaces of a PostgreSQL process.
fn cluster_dirs(process: &Path) -> Option<Vec<fs::Metadata>> {
    let cwd = process.join("cwd");
    cwd.join("postmaster.pid").symlink_metadata().ok()?;
    let (root, data_dir) = (fs::File::open(process.join("root")).ok()?, cwd.read_link().ok()?);
    // The target of a link is a path in the server's mount namespace.
    let follow = |link: &Path| {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = openat2(
            &root,
            data_dir.join(link),
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        );
        // Without `openat2`, or in a `chroot`, the target is looked up in this process's namespace.
        let dir = dir.or_else(|_| open(cwd.join(link), flags, Mode::empty()));
        dir.ok().map(fs::File::from)
    };
    let mut dirs = vec![cwd.metadata().ok()?];
    dirs.extend(follow(Path::new("pg_wal")).and_then(|dir| dir.metadata().ok()));
    for location in tablespace_links(&cwd).filter_map(|link| follow(&link)) {
        let path = PathBuf::from(format!("/proc/self/fd/{}", location.as_raw_fd()));
        dirs.extend(tablespaces(&path).filter_map(|dir| dir.metadata().ok()));
    }
    Some(dirs)
}

/// The append-only files that a process has open. One in a subdirectory is part of a set, so that directory is returned.
fn append_only_files(process: &Path) -> Option<Vec<fs::Metadata>> {
    let cwd = process.join("cwd");
    let data_dir = cwd.read_link().ok()?;
    let inspect = |descriptor: fs::DirEntry| {
        let file = descriptor.path().read_link().ok()?;
        file.extension().filter(|extension| *extension == "aof")?;
        let path = match file.parent() {
            Some(dir) if dir.parent() == Some(&data_dir) => cwd.join(dir.file_name()?),
            _ => descriptor.path(),
        };
        path.metadata().ok()
    };
    Some(entries(&process.join("fd")).filter_map(inspect).collect())
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
