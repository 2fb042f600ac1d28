//! Test fixture: the harness's PostgreSQL server, in a temporary directory of its own.

use holdfast_integration::harness::{self, stdout_of};
use std::{
    fs,
    ops::{Deref, DerefMut},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

pub struct Server {
    // Declared before `dir`, so that the server exits before its files are removed.
    inner: harness::Server,
    dir: tempfile::TempDir,
}

impl Deref for Server {
    type Target = harness::Server;
    fn deref(&self) -> &harness::Server {
        &self.inner
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut harness::Server {
        &mut self.inner
    }
}

impl Server {
    /// Starts a server with small WAL segments and data checksums.
    pub fn new() -> Self {
        Self::with("")
    }

    /// Like `new`, with extra configuration lines.
    pub fn with(lines: &str) -> Self {
        let mut server = Self::init(lines);
        server.start();
        server
    }

    /// Like `with`, without data checksums.
    pub fn without_checksums(lines: &str) -> Self {
        let mut server = Self::init(lines);
        stdout_of(
            harness::Server::tool("pg_checksums")
                .args(["--disable", "--no-sync", "-D"])
                .arg(server.data()),
        );
        server.start();
        server
    }

    fn init(lines: &str) -> Self {
        let dir = harness::Server::base();
        let inner = harness::Server::init_small(dir.path(), "data");
        inner.configure(&format!(
            "fsync = off\nautovacuum = off\nmax_wal_size = 64MB\nmin_wal_size = 2MB\n{lines}"
        ));
        Self { inner, dir }
    }

    /// Creates a stopped server whose data directory is populated by `fill`.
    pub fn from_data(fill: impl FnOnce(&Path)) -> Self {
        let dir = harness::Server::base();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        fill(&data);
        fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
        harness::Server::chown_all(&data);
        let inner = harness::Server::at(&data, &dir.path().join("data.socket"));
        Self { inner, dir }
    }

    /// Starts a standby that streams from a primary.
    pub fn standby_of(primary: &Self) -> Self {
        let dir = harness::Server::base();
        let mut inner = primary.standby(dir.path(), "data");
        inner.start();
        Self { inner, dir }
    }

    /// Creates a directory next to the data directory that the server may write to.
    pub fn make_dir(&self, name: &str) -> PathBuf {
        let path = self.dir().join(name);
        harness::Server::make_dir(&path);
        path
    }

    /// The parent of the data directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a checkpoint and returns the path of a relation's file in the data directory.
    pub fn file_of(&self, relation: &str) -> PathBuf {
        self.execute("CHECKPOINT");
        self.data()
            .join(self.query(&format!("SELECT pg_relation_filepath('{relation}')")))
    }
}
