//! Matches data file systems and other directory trees with the sources that read them.

use crate::KIND;
use holdfast_engine::{
    detect::{self, Mounts, has_other_files},
    setup::{
        coverage::{HostSources, Root, is_same_volume},
        discovery::{Servers, Tree, attempt, file_source_note, resolved},
    },
};
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Adds an item for each tree of a server, and for each file system that holds more than the files of servers.
pub(crate) fn add(host: &HostSources, servers: &Arc<Servers>, report: &mut DiscoveryReport) {
    let own_dirs = host.config.scratch.iter().chain([&host.config.state_dir]);
    let own_dirs: Vec<PathBuf> = own_dirs.cloned().collect();
    let mut known_dirs =
        attempt("state_dir and scratch", report, move || resolved(own_dirs)).unwrap_or_default();
    let scan = detect::file_systems(&known_dirs);
    report.gaps.extend(scan.gaps);
    let file_systems = Vec::from_iter(scan.found.into_iter().map(|found| Tree {
        kind: KIND,
        dir: found.mount_point,
        description: format!("{} file system", found.fs_type),
    }));
    if file_systems.is_empty() && servers.trees.is_empty() {
        return;
    }
    for (data_dir, list) in &servers.data_dirs {
        let (dir, list) = (data_dir.clone(), *list);
        known_dirs.extend(attempt(data_dir.display(), report, move || list(dir)).unwrap_or_default());
    }
    let coverage = Arc::new(Coverage {
        roots: host.roots(&mut report.gaps),
        mounts: detect::mounts_of("self"),
        known_dirs,
        servers: Arc::clone(servers),
    });
    for tree in servers.trees.iter().chain(&file_systems) {
        let (kind, dir) = (tree.kind, &tree.dir);
        let (shared, path) = (Arc::clone(&coverage), dir.clone());
        let sources = attempt(dir.display(), report, move || shared.sources_of(&path, kind)).flatten();
        if sources.as_ref().is_some_and(BTreeSet::is_empty) {
            continue;
        }
        let partial = coverage.roots.iter().find(|root| {
            root.kind == kind
                && root.path.starts_with(dir)
                && is_same_volume(&coverage.mounts, &root.path, dir)
        });
        report.items.push(DiscoveredItem {
            kind: kind.into(),
            location: dir.display().to_string(),
            port: 0,
            description: tree.description.clone(),
            note: match partial {
                Some(root) => format!("{} covers only a part of it", root.source),
                None if kind == KIND => String::new(),
                None => file_source_note(host, dir),
            },
            sources: sources.into_iter().flatten().collect(),
        });
    }
}

struct Coverage {
    roots: Vec<Root>,
    mounts: Mounts,
    /// The directories that belong entirely to the agent or to a server.
    known_dirs: Vec<PathBuf>,
    servers: Arc<Servers>,
}

impl Coverage {
    /// The sources that together cover a tree of `kind`, or `None` if a file remains. The set is empty if there is
    /// nothing to cover.
    fn sources_of(&self, dir: &Path, kind: &str) -> Option<BTreeSet<String>> {
        let (mut sources, is_file_system) = (BTreeSet::new(), kind == KIND);
        let mut is_known = |path: &Path| {
            // In a file system, a source of another kind accounts only for the files that it stores.
            let root = (self.roots.iter())
                .filter(|root| root.kind == kind || is_file_system && (root.stores)(path))
                .find(|root| root.includes(path, &self.mounts));
            sources.extend(root.map(|root| root.source.clone()));
            root.is_some() || is_file_system && self.belongs_to_server(path)
        };
        (!has_other_files(dir, &self.mounts, &mut is_known)).then_some(sources)
    }

    fn belongs_to_server(&self, path: &Path) -> bool {
        self.known_dirs.iter().any(|dir| path.starts_with(dir))
            || self.servers.files.iter().any(|is_own| is_own(path))
    }
}
