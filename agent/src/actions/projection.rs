//! Predicts the data that the earlier steps of a recovery plan will have written to this host. The dry run of a single
//! restore cannot see that data.

use holdfast_core::{ErrorKind, Fault, HasKind as _, Result, fault, format_size};
use holdfast_fs::Disk;
use holdfast_proto::v1::RestoreSpec;
use holdfast_repo::EntryKind;
use holdfast_restore::Snapshot;
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// The targets of the earlier steps.
#[derive(Default)]
pub(super) struct Projection {
    targets: Vec<Target>,
    /// The bytes that the earlier steps write to each file system, by device number.
    reserved: BTreeMap<u64, u64>,
}

/// How an earlier restore affects a target, with a message for the user.
pub(super) enum Overlap {
    /// The earlier restore writes into the target.
    Occupied(String),
    /// The earlier restore may write into the target.
    Unknown(String),
}

struct Target {
    /// The target directory, with symbolic links resolved.
    dir: PathBuf,
    /// Set if a whole file snapshot is restored: the snapshot, and the path inside it that is restored to `dir`.
    content: Option<(Snapshot, PathBuf)>,
}

impl Projection {
    /// Records a target whose content is not predicted.
    pub fn add(&mut self, dir: &Path) {
        self.targets.push(Target {
            dir: resolve_symlinks(dir),
            content: None,
        });
    }

    /// Records the target of a restore of files.
    pub fn add_files(&mut self, snapshot: &Snapshot, spec: &RestoreSpec) {
        let prefix = spec.options.as_ref().map_or("", |options| &options.strip_prefix);
        self.targets.push(Target {
            dir: resolve_symlinks(Path::new(&spec.target)),
            content: (spec.paths.is_empty()).then(|| (snapshot.clone(), Path::new("/").join(prefix))),
        });
    }

    /// Returns a function that tells whether a path is inside one of the targets recorded so far.
    pub fn coverage(&self) -> impl Fn(&Path) -> bool + Send + use<> {
        let dirs: Vec<PathBuf> = self.targets.iter().map(|target| target.dir.clone()).collect();
        move |path: &Path| {
            let path = resolve_symlinks(path);
            dirs.iter().any(|dir| path.starts_with(dir))
        }
    }

    /// Returns how the earlier restores affect `dir`, or `None` if they do not write into it.
    pub async fn overlap(&self, dir: &Path) -> Result<Option<Overlap>> {
        let (resolved, mut unknown) = (resolve_symlinks(dir), None);
        for earlier in &self.targets {
            let (dir, other) = (dir.display(), earlier.dir.display());
            let is_occupied = match (resolved.strip_prefix(&earlier.dir), &earlier.content) {
                _ if earlier.dir.starts_with(&resolved) => true,
                (Err(_), _) => false,
                (Ok(below), Some((snapshot, base))) => has_content(snapshot, &base.join(below)).await?,
                (Ok(_), None) => {
                    unknown = Some(Overlap::Unknown(format!(
                        "{dir} is inside {other}, the target of an earlier step; whether that step leaves it empty \
                         was not checked"
                    )));
                    false
                }
            };
            if is_occupied {
                return Ok(Some(Overlap::Occupied(format!(
                    "{dir} is not empty after the earlier restore to {other}; choose another directory, or restore \
                     the outer directory first and exclude the inner one from its backup"
                ))));
            }
        }
        Ok(unknown)
    }

    /// Reserves space for a step. Fails if `bytes` do not fit in addition to those of the earlier steps.
    pub fn reserve(&mut self, dir: &Path, bytes: u64) -> Result<()> {
        // Skip the check for a non-empty directory, because it is unknown how much of its content is replaced.
        let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        if entries.any(|entry| entry.file_name() != "lost+found") {
            return Ok(());
        }
        let (device, needed) = self.check_space(dir, bytes)?;
        self.reserved.insert(device, needed);
        Ok(())
    }

    /// Like [`Self::reserve`], for temporary files that the step removes.
    pub fn check_temporary_space(&self, dir: &Path, bytes: u64) -> Result<()> {
        self.check_space(dir, bytes).map(drop)
    }

    /// Returns the device of `dir` and the total bytes that it must hold. Fails if they exceed its free space.
    fn check_space(&self, dir: &Path, bytes: u64) -> Result<(u64, u64)> {
        let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
        let device = existing
            .metadata()
            .map_err(fault::io_at("inspect", existing))?
            .dev();
        let free = Disk::at(existing)
            .map_err(fault::io_at("inspect", existing))?
            .usable();
        let needed = bytes.saturating_add(self.reserved.get(&device).copied().unwrap_or(0));
        if bytes > 0 && needed > free {
            return Err(fault::invalid(format!(
                "the plan needs {} on the file system of {}, but only {} is free above its reserve; free some space",
                format_size(needed),
                dir.display(),
                format_size(free)
            )));
        }
        Ok((device, needed))
    }
}

/// Whether the snapshot has a file or a non-empty directory at `path`.
async fn has_content(snapshot: &Snapshot, path: &Path) -> Result<bool> {
    for tree in &snapshot.root().sealed.trees {
        let root = Path::new(OsStr::from_bytes(&tree.path));
        if root != path && root.starts_with(path) {
            return Ok(true);
        }
    }
    let path = path.as_os_str().as_bytes();
    match snapshot.lookup(path).await {
        Ok(found) if matches!(found.entry.kind, EntryKind::Dir { .. }) => {
            Ok(!snapshot.list(path).await?.is_empty())
        }
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Fault::from(error)),
    }
}

/// Follows the symbolic links in the part of a path that exists.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|existing| {
        let rest = path.strip_prefix(existing).ok()?;
        Some(existing.canonicalize().ok()?.join(rest).components().collect())
    });
    resolved.unwrap_or_else(|| path.to_owned())
}
