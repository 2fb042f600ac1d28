//! Test fixture that backs up a PostgreSQL server with the engine and inspects the results.

use crate::{
    host::{Host, Tree},
    server::Server,
};
use holdfast_core::Result;
use holdfast_driver_postgres::{
    config::ClusterConfig,
    source::{BackupRequest, FileCapture, Part, StoredBackup, take},
};
use holdfast_engine::{
    engine::{self, Caches, Outcome, Stats},
    remote::Remote,
    selection::Selection,
};
use holdfast_repo::RootTree;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

/// A host that backs up one server. Each backup is based on the previous one.
pub struct Backups {
    pub host: Host,
    pub cancel: Arc<AtomicBool>,
    /// Bytes that the data pass of each backup added to the store.
    pub store_growth: Mutex<Vec<usize>>,
    pub allow: Vec<PathBuf>,
    pub connection: String,
    pub password_file: Option<PathBuf>,
    stats: Mutex<Arc<Stats>>,
}

impl Backups {
    pub fn of(server: &Server) -> Self {
        Self {
            host: Host::new(),
            cancel: Arc::default(),
            store_growth: Mutex::default(),
            allow: vec!["/".into()],
            connection: format!("host={} user=postgres", server.socket_dir().display()),
            password_file: None,
            stats: Mutex::default(),
        }
    }

    pub fn request(&self) -> BackupRequest {
        let config = ClusterConfig {
            connection: self.connection.clone(),
            password_file: self.password_file.clone(),
            ..ClusterConfig::default()
        };
        let stats = Arc::new(Stats::default());
        *self.stats.lock().unwrap() = Arc::clone(&stats);
        BackupRequest {
            settings: config.settings_with_password().unwrap(),
            allow: self.allow.clone(),
            state_dir: self.host.state.path().to_owned(),
            run: "0123_1".into(),
            label: "holdfast host/main".into(),
            fast_checkpoint: true,
            cancel: Arc::clone(&self.cancel),
            stats,
        }
    }

    /// Runs a backup on a new runtime.
    pub fn try_back_up(&self) -> Result<StoredBackup> {
        runtime().block_on(take(&self.request(), self))
    }

    /// Runs a backup that must succeed, and makes it the parent of the next one.
    pub fn back_up(&mut self) -> (Outcome, Arc<Stats>) {
        let stored = self.try_back_up().unwrap();
        self.host.parent = stored.outcome.trees.clone();
        let stats = Arc::clone(&self.stats.lock().unwrap());
        (stored.outcome, stats)
    }

    /// The stored content of the snapshot's tree at `path`.
    pub fn tree(&self, outcome: &Outcome, path: &str) -> Tree {
        let mut tree = Tree::new();
        let found = outcome.trees.iter().find(|tree| tree.path == path.as_bytes());
        self.host.flatten(&found.unwrap().entry, Path::new(""), &mut tree);
        tree
    }

    /// Parses the backup's `backup.json`.
    pub fn manifest(&self, outcome: &Outcome) -> serde_json::Value {
        let tree = self.tree(outcome, "/postgresql/backup");
        serde_json::from_slice(&tree[Path::new("backup.json")].2).unwrap()
    }

    /// Writes a backup out as a data directory that a server can recover from.
    pub fn restore(&self, outcome: &Outcome, data: &Path) {
        self.write(outcome, "/postgresql/data", data);
        self.write(outcome, "/postgresql/wal", &data.join("pg_wal"));
        let staged = self.tree(outcome, "/postgresql/backup");
        fs::write(data.join("global/pg_control"), &staged[Path::new("pg_control")].2).unwrap();
        fs::write(data.join("backup_label"), &staged[Path::new("backup_label")].2).unwrap();
    }

    /// Writes a tree's directories and files to `to`. Symlinks are left to the caller.
    pub fn write(&self, outcome: &Outcome, tree: &str, to: &Path) {
        let root = root(outcome, tree);
        self.write_dir(&root.entry, to);
    }

    fn write_dir(&self, entry: &holdfast_repo::Entry, to: &Path) {
        use holdfast_repo::EntryKind;
        use std::os::unix::ffi::OsStrExt as _;
        let EntryKind::Dir { node, .. } = entry.kind else {
            panic!("not a directory")
        };
        fs::create_dir_all(to).unwrap();
        for child in self.host.entries(node) {
            let path = to.join(std::ffi::OsStr::from_bytes(&child.name));
            match &child.kind {
                EntryKind::Dir { .. } => self.write_dir(&child, &path),
                EntryKind::File { content, .. } => {
                    fs::write(&path, self.host.content(content)).unwrap();
                    fs::set_permissions(&path, fs::Permissions::from_mode(child.mode)).unwrap();
                }
                _ => {}
            }
        }
    }

    fn stored_bytes(&self) -> usize {
        self.host
            .remote
            .blobs
            .lock()
            .values()
            .map(bytes::Bytes::len)
            .sum()
    }
}

fn root<'o>(outcome: &'o Outcome, path: &str) -> &'o RootTree {
    let found = outcome.trees.iter().find(|tree| tree.path == path.as_bytes());
    found.unwrap_or_else(|| panic!("no tree {path}"))
}

impl FileCapture for Backups {
    async fn pass(&self, selection: Selection, part: Part) -> Result<Outcome> {
        let settings = self.host.settings_of(selection);
        let name = match part {
            Part::Data => "source.cache",
            Part::End => "end.cache",
        };
        let caches = Caches::open(&self.host.state.path().join(name), !self.host.parent.is_empty());
        let remote = Arc::clone(&self.host.remote) as Arc<dyn Remote>;
        let (stats, cancel) = (Arc::clone(&self.stats.lock().unwrap()), Arc::clone(&self.cancel));
        let before = self.stored_bytes();
        let outcome =
            tokio::task::spawn_blocking(move || engine::run(settings, remote, caches, stats, cancel))
                .await
                .unwrap();
        if part == Part::Data {
            self.store_growth
                .lock()
                .unwrap()
                .push(self.stored_bytes() - before);
        }
        outcome
    }
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

/// Cancels the backup, as the controllers would.
pub fn stop(cancel: &AtomicBool) {
    cancel.store(true, Ordering::Relaxed);
}
