//! Matches Git directories and data file systems with the sources that read them.

use holdfast_agent::discovery::on_host;
use holdfast_driver_git::detect::GitServer;
use holdfast_driver_redis::detect::RedisServer;
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use std::{
    collections::BTreeSet,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};
use holdfast_engine::{setup::{coverage::{HostSources as Host, Root, is_repository, is_same_volume}, discovery::attempt}, detect::{self, Mounts, has_other_files}};
use holdfast_driver_postgres::{discovery::file_source_note, detect::PostgresServer};

/// Maximum number of tablespaces of one server that are recognised.
const TABLESPACES_MAX: usize = 256;

/// The servers of a host. Each is an item of its own, so its files do not make a file system uncovered.
pub(super) struct Servers {
    pub postgres: Vec<PostgresServer>,
    pub redis: Vec<RedisServer>,
    pub git: Vec<GitServer>,
}

/// Adds an item for each Git directory, and for each file system that holds more than the files of servers.
pub(super) fn add(host: &Host, servers: Servers, report: &mut DiscoveryReport) {
    let own_dirs = host.config.scratch.iter().chain([&host.config.state_dir]);
    let own_dirs: Vec<PathBuf> = own_dirs.cloned().collect();
    let mut known_dirs =
        attempt("state_dir and scratch", report, move || resolved(own_dirs)).unwrap_or_default();
    let file_systems = on_host(detect::file_systems(&known_dirs), "files", report);
    if file_systems.is_empty() && servers.git.is_empty() {
        return;
    }
    for server in &servers.postgres {
        let dir = server.data_dir.clone();
        let dirs = attempt(server.data_dir.display(), report, move || postgres_dirs(dir));
        known_dirs.extend(dirs.unwrap_or_default());
    }
    let coverage = Arc::new(Coverage {
        roots: host.roots(&mut report.gaps),
        mounts: detect::mounts_of("self"),
        known_dirs,
        servers,
    });
    let git = coverage.servers.git.iter();
    let git = git.map(|server| (true, &server.root, format!("{} repositories", server.product)));
    let files = file_systems.iter().map(|found| {
        (
            false,
            &found.mount_point,
            format!("{} file system", found.fs_type),
        )
    });
    for (is_git, dir, description) in git.chain(files) {
        let (shared, path) = (Arc::clone(&coverage), dir.clone());
        let sources = attempt(dir.display(), report, move || shared.sources_of(&path, is_git)).flatten();
        if sources.as_ref().is_some_and(BTreeSet::is_empty) {
            continue;
        }
        let partial = coverage.roots.iter().find(|root| {
            root.is_git() == is_git
                && root.path.starts_with(dir)
                && is_same_volume(&coverage.mounts, &root.path, dir)
        });
        report.items.push(DiscoveredItem {
            kind: if is_git { "git" } else { "files" }.into(),
            location: dir.display().to_string(),
            port: 0,
            description,
            note: match partial {
                Some(root) => format!("{} covers only a part of it", root.source),
                None if is_git => file_source_note(host, dir),
                None => String::new(),
            },
            sources: sources.into_iter().flatten().collect(),
        });
    }
}

struct Coverage {
    roots: Vec<Root>,
    mounts: Mounts,
    /// The directories of the agent and of PostgreSQL servers.
    known_dirs: Vec<PathBuf>,
    servers: Servers,
}

impl Coverage {
    /// The sources that together cover a Git directory or a file system, or `None` if a file remains. The set is empty
    /// if there is nothing to cover.
    fn sources_of(&self, dir: &Path, is_git: bool) -> Option<BTreeSet<String>> {
        let mut sources = BTreeSet::new();
        let mut is_known = |path: &Path| {
            // A Git source omits working trees and other files, so in a file system it accounts only for repositories.
            let applies = |root: &&Root| {
                if root.is_git() {
                    is_git || is_repository(path)
                } else {
                    !is_git
                }
            };
            let root = self
                .roots
                .iter()
                .filter(applies)
                .find(|root| root.includes(path, &self.mounts));
            sources.extend(root.map(|root| root.source.clone()));
            root.is_some() || !is_git && self.belongs_to_server(path)
        };
        (!has_other_files(dir, &self.mounts, &mut is_known)).then_some(sources)
    }

    fn belongs_to_server(&self, path: &Path) -> bool {
        // A Redis server can share its directory with other files.
        let is_redis_file = path.ends_with("appendonlydir")
            || path
                .extension()
                .is_some_and(|extension| extension == "rdb" || extension == "aof");
        self.known_dirs.iter().any(|dir| path.starts_with(dir))
            || is_redis_file
                && self
                    .servers
                    .redis
                    .iter()
                    .any(|server| server.dir.as_deref() == path.parent())
            || is_repository(path)
                && self
                    .servers
                    .git
                    .iter()
                    .any(|server| path.starts_with(&server.root))
    }
}

/// The data directory, the WAL directory and the tablespaces of a server.
fn postgres_dirs(data_dir: PathBuf) -> Vec<PathBuf> {
    let links = data_dir
        .join("pg_tblspc")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten();
    // A tablespace's location can hold other files beside the server's subdirectory.
    let entries = links
        .take(TABLESPACES_MAX)
        .filter_map(|link| link.path().read_dir().ok());
    let tablespaces = entries
        .flat_map(|entries| entries.flatten().take(TABLESPACES_MAX))
        .filter(|entry| entry.file_name().as_bytes().starts_with(b"PG_"));
    resolved(
        tablespaces
            .map(|entry| entry.path())
            .chain([data_dir.join("pg_wal"), data_dir]),
    )
}

fn resolved(dirs: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    dirs.into_iter()
        .filter_map(|dir| dir.canonicalize().ok())
        .collect()
}
