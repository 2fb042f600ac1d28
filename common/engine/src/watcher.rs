//! Watches the directories of a source with inotify. It does not follow directories that are created later.

use crate::selection::Selection;
use crate::selection::{MountKind, MountTable};
use holdfast_core::{Result, fault};
use holdfast_proto::v1::FilesSpec;
use holdfast_restore::{ExcludeRules, sqlite};
use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::Errno,
};
use std::{
    collections::HashMap,
    ffi::{OsStr, OsString},
    fs,
    mem::MaybeUninit,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum number of watched directories per source. Each takes about 1 KiB of kernel memory.
const DIRECTORIES_MAX: usize = 20_000;
/// Maximum number of events per call of [`Watcher::has_changed`]. It is the default length of the kernel's queue.
const EVENTS_MAX: usize = 16_384;
const EVENTS: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::ONLYDIR)
    .union(WatchFlags::DONT_FOLLOW);

/// The types of ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, overlayfs and tmpfs. On other file systems, such as NFS, another
/// host may change files without an event.
const LOCAL_FILE_SYSTEMS: [u64; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0x794c_7630,
    0x0102_1994,
];

/// The entries of a watched directory that belong to the source.
enum Scope {
    /// Only the backup root with this name. The watched directory is its parent.
    Root(OsString),
    /// All entries that are not excluded. The path is the directory's, relative to its root.
    Tree(PathBuf, Arc<ExcludeRules>),
}

impl Scope {
    fn contains(&self, name: &OsStr, is_dir: bool) -> bool {
        match self {
            Self::Root(root) => root == name,
            Self::Tree(path, rules) => !is_excluded(rules, &path.join(name), is_dir),
        }
    }
}

/// Watches the roots of a source for changes.
pub struct Watcher {
    inotify: OwnedFd,
    /// The scopes of each watched directory, by watch descriptor.
    scopes: HashMap<i32, Vec<Scope>>,
    is_local: bool,
}

/// Returns the device and inode of each backup root and of its parent, with `None` for a missing path. Blocks.
///
/// These values change without an inotify event if a directory or link above a root is replaced, or a file system is
/// mounted.
pub fn root_identities(roots: &[String]) -> Vec<Option<(u64, u64)>> {
    let paths = roots.iter().flat_map(|root| Path::new(root).ancestors().take(2));
    let identity = |path: &Path| {
        path.metadata()
            .ok()
            .map(|metadata| (metadata.dev(), metadata.ino()))
    };
    paths.map(identity).collect()
}

/// Fails if the roots could not be watched. It blocks.
pub fn try_watching(roots: &[String], exclude: &[String], state_dir: &Path) -> Result<()> {
    let files = FilesSpec {
        roots: roots.to_vec(),
        exclude: exclude.to_vec(),
        ..FilesSpec::default()
    };
    let allow: Vec<_> = roots.iter().map(Into::into).collect();
    Watcher::start(&files, &allow, state_dir).map(drop)
}

impl Watcher {
    /// Walks the roots, which must be below `allow`. It blocks.
    pub fn start(spec: &FilesSpec, allow: &[PathBuf], state_dir: &Path) -> Result<Self> {
        let selection = Selection::open(spec, allow, &[])?;
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(|errno| {
            fault::invalid(format!(
                "cannot create an inotify instance: {errno}; check the sysctl fs.inotify.max_user_instances"
            ))
        })?;
        let mut watcher = Self {
            inotify,
            scopes: HashMap::new(),
            is_local: true,
        };
        let state_dir = state_dir.canonicalize().unwrap_or_default();
        for root in &selection.roots {
            let configured_path = Path::new(OsStr::from_bytes(&root.path));
            let resolved_path = configured_path
                .canonicalize()
                .map_err(fault::io_at("resolve", configured_path))?;
            watcher.add_root(configured_path)?;
            watcher.add_root(&resolved_path)?;
            if root.file.is_none() {
                watcher.add_tree([configured_path, &resolved_path], spec, &state_dir)?;
            }
        }
        for root in &selection.missing {
            watcher.add_root(&root.path)?;
        }
        Ok(watcher)
    }

    /// Whether every watched directory is on a file system that only this host can change.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Whether something has changed since the last call. It does not block.
    pub fn has_changed(&self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut has_changed = false;
        for _ in 0..EVENTS_MAX {
            let event = match events.next() {
                Ok(event) => event,
                Err(errno) => return has_changed || errno != Errno::AGAIN,
            };
            let scopes = self.scopes.get(&event.wd()).map_or(&[][..], Vec::as_slice);
            let is_dir = event.events().contains(ReadFlags::ISDIR);
            // An event without a name concerns the directory itself, or reports lost events.
            has_changed |= event.file_name().is_none_or(|name| {
                let name = OsStr::from_bytes(name.to_bytes());
                // The log of a SQLite database is backed up with it, even if the log is excluded.
                let database = name.as_bytes().strip_suffix(sqlite::WAL).filter(|_| !is_dir);
                let is_in_source = |name: &OsStr| scopes.iter().any(|scope| scope.contains(name, is_dir));
                is_in_source(name) || database.is_some_and(|name| is_in_source(OsStr::from_bytes(name)))
            });
        }
        // The event limit was reached. Events that were buffered but not examined are lost, so assume a change.
        true
    }

    /// Watches the root's entry in its parent, because editors and deployment tools replace files by renaming.
    fn add_root(&mut self, root: &Path) -> Result<()> {
        let parent = root.parent().and_then(|parent| parent.canonicalize().ok());
        match (parent, root.file_name()) {
            (Some(parent), Some(name)) => self.add(&parent, Scope::Root(name.into())),
            _ => Ok(()),
        }
    }

    /// Watches a root and its subdirectories. `paths` holds the root's path as written and with symbolic links
    /// resolved.
    fn add_tree(&mut self, paths: [&Path; 2], spec: &FilesSpec, state_dir: &Path) -> Result<()> {
        let [_, root] = paths;
        let root_has_entry = |name: &Path| root.join(name).symlink_metadata().is_ok();
        let lines = spec
            .exclude
            .iter()
            .map(|pattern| ExcludeRules::line(pattern, paths, root_has_entry));
        let lines: Vec<String> = lines.collect();
        let rules = ExcludeRules::new(lines.iter().map(String::as_str));
        let rules = Arc::new(rules.map_err(fault::invalid)?);
        let device = root.metadata().map_err(fault::io_at("inspect", root))?.dev();
        let mounts = MountTable::read().below(root);
        let (mut pending, mut dir_count) = (vec![PathBuf::new()], self.scopes.len());
        while let Some(relative) = pending.pop() {
            let dir = root.join(&relative);
            // The watch precedes the listing, so that no new subdirectory is missed.
            self.add(&dir, Scope::Tree(relative.clone(), Arc::clone(&rules)))?;
            for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
                let child = relative.join(entry.file_name());
                let is_watched = entry.file_type().is_ok_and(|kind| kind.is_dir())
                    && !is_excluded(&rules, &child, true)
                    && entry.path() != state_dir
                    && (spec.cross_mounts
                        || mounts.get(&child).is_none_or(|kind| *kind == MountKind::Local)
                        || entry.metadata().is_ok_and(|dir| dir.dev() == device));
                if !is_watched {
                    continue;
                }
                dir_count += 1;
                if dir_count > DIRECTORIES_MAX {
                    return Err(fault::invalid(format!(
                        "the source has more than {DIRECTORIES_MAX} directories; exclude some, or use only a schedule"
                    )));
                }
                pending.push(child);
            }
        }
        Ok(())
    }

    fn add(&mut self, dir: &Path, scope: Scope) -> Result<()> {
        let kind = rustix::fs::statfs(dir).map(|stats| stats.f_type as u64 & 0xffff_ffff);
        self.is_local &= kind.is_ok_and(|kind| LOCAL_FILE_SYSTEMS.contains(&kind));
        match inotify::add_watch(&self.inotify, dir, EVENTS) {
            Ok(descriptor) => self.scopes.entry(descriptor).or_default().push(scope),
            // Safe to ignore: the parent's watch reports a removal, and the backup reports an unreadable directory.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => {}
            Err(Errno::NOSPC) => {
                return Err(fault::invalid(
                    "the host has no inotify watches left; raise the sysctl fs.inotify.max_user_watches",
                ));
            }
            Err(errno) => return Err(fault::io_at("watch", dir)(errno)),
        }
        Ok(())
    }
}

fn is_excluded(rules: &ExcludeRules, path: &Path, is_dir: bool) -> bool {
    rules
        .decide(path, is_dir)
        .is_some_and(|decision| decision.leaves_out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, Fault};

    #[test]
    fn only_changes_to_the_source_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        for name in ["tree/sub", "tree/cache", "tree/state"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        fs::write(path("file"), "").unwrap();
        let spec = FilesSpec {
            roots: ["tree", "file", "missing"]
                .map(|name| path(name).display().to_string())
                .into(),
            exclude: vec!["*.swp".into(), "/cache/".into()],
            ..FilesSpec::default()
        };
        let start = |allowed: &str| Watcher::start(&spec, &[path(allowed)], &path("tree/state"));
        assert!(matches!(
            start("tree"),
            Err(Fault {
                kind: ErrorKind::Denied,
                ..
            })
        ));
        let watcher = start("").unwrap();
        for (name, is_reported) in [
            ("tree/sub/a", true),
            ("tree/sub/a.swp", false),
            ("tree/cache/a", false),
            ("tree/state/a", false),
            ("file", true),
            ("file-wal", true),
            ("sibling", false),
            ("missing", true),
        ] {
            fs::write(path(name), "text").unwrap();
            assert_eq!(watcher.has_changed(), is_reported, "{name}");
            fs::read(path(name)).unwrap();
            assert!(!watcher.has_changed(), "reading {name}");
        }
        rustix::fs::rename(path("sibling"), path("file")).unwrap();
        assert!(watcher.has_changed());
    }
}
