//! Determines which files a source backs up: its roots, its exclude rules, the mounts below the roots, and the
//! directories that are never read.

mod databases;
mod entry_action;
mod excludes;
pub mod git;
mod headerless;
mod left_out;
mod links;
mod mounts;
pub mod paged;
mod read_from;
mod rules;

pub use entry_action::EntryAction;
pub use excludes::Excludes;
pub use headerless::has_lost_header;
pub use links::is_system_path;
pub(crate) use mounts::MountTable;
pub use mounts::{MountKind, is_pseudo};
pub(crate) use read_from::Absent;
pub use rules::Rules;

use databases::Databases;
pub(crate) use databases::has_database_name;
use excludes::Patterns;
use holdfast_core::{
    Fault, Result,
    fault::{self, FileError},
};
use holdfast_fs::place_of;
use holdfast_proto::v1::FilesSpec;
use mounts::MountPoints;
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use std::{
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

/// Maximum number of roots of one source.
pub const ROOTS_MAX: usize = 1024;

/// An opened root path of a source: a directory or single file that becomes one tree of the snapshot.
#[derive(Debug)]
pub struct Root {
    /// The tree's name in the snapshot. It is an absolute path, either on this host or chosen by the agent.
    pub path: Vec<u8>,
    /// The root directory, or the parent directory if the root is a single file.
    pub dir: OwnedFd,
    /// The file's name in `dir`, if the root is a single file.
    pub file: Option<Vec<u8>>,
    pub stat: Stat,
    /// The rules for which entries are read, and how.
    pub rules: Rules,
    /// The number and the size of the unchanged files that the engine has found below the root.
    pub(crate) kept_files: AtomicU64,
    pub(crate) kept_bytes: AtomicU64,
    pub(crate) databases: Databases,
    /// Shared with the copies of this root in file system snapshots.
    pub(crate) links: Arc<links::OutwardLinks>,
    /// The SQLite databases that a second pass must not read again.
    pub(crate) first_pass: crate::sqlite::FirstPass,
    mounts: MountPoints,
    /// If the root is read from a file system snapshot, the mount points below the original.
    original_mounts: Option<MountPoints>,
    /// In the same case, the original of `dir`.
    pub(crate) original_dir: Option<OwnedFd>,
}

impl Root {
    /// Opens `dir` as the root of the tree `name`. The caller must check that `agent.toml` allows reading it.
    pub fn at(name: &str, dir: &Path, rules: Rules) -> Result<Self> {
        let opened =
            rustix::fs::open(dir, OPEN_DIR_FLAGS, Mode::empty()).map_err(fault::io_at("open root", dir))?;
        Self::from_open_dir(name, &opened, dir, rules)
    }

    /// Creates a root from a directory that is already open. `display_path` appears in errors.
    pub fn from_open_dir(name: &str, dir: &OwnedFd, display_path: &Path, rules: Rules) -> Result<Self> {
        // Open the directory again, so that this descriptor has its own listing position.
        let dir = rustix::fs::openat(dir, ".", OPEN_DIR_FLAGS, Mode::empty())
            .map_err(fault::io_at("open root", display_path))?;
        let stat = stat_root_dir(&dir, display_path)?;
        Ok(Self {
            path: name.as_bytes().to_vec(),
            dir,
            file: None,
            stat,
            rules,
            kept_files: AtomicU64::new(0),
            kept_bytes: AtomicU64::new(0),
            databases: Databases::default(),
            links: Arc::default(),
            first_pass: Default::default(),
            mounts: MountPoints::new(),
            original_mounts: None,
            original_dir: None,
        })
    }
}

/// A root that cannot be opened.
#[derive(Debug)]
pub struct MissingRoot {
    /// The path as written in the source's settings.
    pub path: PathBuf,
    /// The operating system's error.
    pub reason: std::io::Error,
}

/// The files that a backup run reads.
#[derive(Debug)]
pub struct Selection {
    /// The roots that could be opened, in the order of the source's settings.
    pub roots: Vec<Root>,
    /// The roots that could not be opened.
    pub missing: Vec<MissingRoot>,
    patterns: Patterns,
    cross_mounts: bool,
    /// The device and inode of each of the agent's own state directories, which are never read.
    own_dirs: Vec<(u64, u64)>,
}

impl Selection {
    /// Whether a SQLite database changed during the last pass, or was stored without its log. A repeated pass then adds
    /// the newer files and that log.
    pub fn needs_second_pass(&self) -> bool {
        self.roots.iter().any(|root| root.first_pass.needs_second_pass())
    }

    /// Checks a source's settings against the allowed directories, and opens its roots. `own_dirs` are never read.
    pub fn open(spec: &FilesSpec, allow: &[PathBuf], own_dirs: &[PathBuf]) -> Result<Self> {
        if spec.roots.is_empty() || spec.roots.len() > ROOTS_MAX {
            return Err(fault::invalid(format!(
                "a file source must have 1 to {ROOTS_MAX} roots"
            )));
        }
        let patterns = Patterns::new(&spec.exclude);
        let (mut roots, mut missing) = (Vec::new(), Vec::new());
        for root in &spec.roots {
            match open_root(root, &patterns, allow) {
                Ok(root) => roots.push(root),
                Err(error) => match error.downcast::<FileError>() {
                    Some(FileError { path, source, .. }) => missing.push(MissingRoot {
                        path: path.clone(),
                        reason: std::io::Error::new(source.kind(), source.to_string()),
                    }),
                    None => return Err(error),
                },
            }
        }
        if roots.is_empty() {
            return Err(all_roots_missing_error(missing));
        }
        // Read the mount table after opening the roots, because opening triggers automounts.
        let mounts = MountTable::read();
        for (root, real_path) in &mut roots {
            root.mounts = mounts.below(real_path);
        }
        Ok(Self {
            roots: roots.into_iter().map(|(root, _)| root).collect(),
            missing,
            patterns,
            cross_mounts: spec.cross_mounts,
            own_dirs: dir_identities(own_dirs),
        })
    }

    /// Selects the given roots, including all mounts below them. `own_dirs` are never read.
    pub fn of_roots(roots: Vec<Root>, own_dirs: &[PathBuf]) -> Self {
        Self {
            roots,
            missing: Vec::new(),
            patterns: Patterns::default(),
            cross_mounts: true,
            own_dirs: dir_identities(own_dirs),
        }
    }

    /// Returns the exclude patterns that have had no effect so far. The list is empty while a root is missing, because
    /// the patterns may be meant for that root.
    pub fn unused_excludes(&self) -> Vec<&str> {
        if self.missing.is_empty() {
            self.patterns.unused()
        } else {
            Vec::new()
        }
    }
}

/// Returns the device and inode of each directory that exists.
fn dir_identities(dirs: &[PathBuf]) -> Vec<(u64, u64)> {
    dirs.iter()
        .filter_map(|path| rustix::fs::stat(path).ok())
        .map(|stat| (stat.st_dev, stat.st_ino))
        .collect()
}

/// Builds the error for a source without any usable root. It gives the first root's error and the number of other
/// failed roots.
fn all_roots_missing_error(missing: Vec<MissingRoot>) -> Fault {
    let others = missing.len().saturating_sub(1);
    let Some(MissingRoot { path, reason }) = missing.into_iter().next() else {
        return fault::invalid("the source has no root");
    };
    let is_pattern = path.to_string_lossy().contains(['*', '?']);
    let rest = match others {
        0 => String::new(),
        1 => "; 1 other root cannot be opened either".to_owned(),
        others => format!("; {others} other roots cannot be opened either"),
    };
    let hint = if is_pattern {
        "; roots are directories, not patterns: specify the parent directory and exclude unwanted paths"
    } else if reason.kind() == std::io::ErrorKind::NotFound {
        "; check that its disk is mounted"
    } else {
        ""
    };
    let text = format!("{reason}{rest}{hint}");
    fault::io_at("open root", &path)(std::io::Error::new(reason.kind(), text))
}

/// Opens a root. Also returns its path with symbolic links resolved.
fn open_root(root: &str, patterns: &Patterns, allow: &[PathBuf]) -> Result<(Root, PathBuf)> {
    let path = Path::new(root);
    let is_normalized = path.is_absolute()
        && path
            .components()
            .all(|c| !matches!(c, std::path::Component::ParentDir));
    if !is_normalized {
        return Err(fault::invalid(format!(
            "root {root:?}: use an absolute path without '..'"
        )));
    }
    // Symbolic links in the root's own path are followed once, here. Their target must also be allowed.
    let real_path = path.canonicalize().map_err(fault::io_at("open root", path))?;
    check_allowed(&real_path, allow)?;
    let stat = rustix::fs::stat(&real_path).map_err(fault::io_at("open root", path))?;
    let kind = rustix::fs::FileType::from_raw_mode(stat.st_mode);
    let is_dir = kind.is_dir();
    if !is_dir && !kind.is_file() {
        return Err(fault::invalid(format!(
            "root {root:?} is neither a directory nor a regular file; for a disk, specify its mount point"
        )));
    }
    let (dir_path, file) = match (is_dir, real_path.parent(), real_path.file_name()) {
        (false, Some(parent), Some(name)) => (parent.to_owned(), Some(name.as_bytes().to_vec())),
        _ => (real_path.clone(), None),
    };
    // The path may have been replaced since the first check, so check the directory that was actually opened.
    let (dir, resolved) = open_and_resolve(&dir_path, path)?;
    let real_path = file
        .as_ref()
        .map_or_else(|| resolved.clone(), |name| resolved.join(OsStr::from_bytes(name)));
    check_allowed(&real_path, allow)?;
    if left_out::holds_keys(&dir, b".") || left_out::holds_keys(&dir, b"..") {
        return Err(fault::denied(format!(
            "root {root:?} has Holdfast's keys, which no backup may contain; remove it from the source"
        )));
    }
    let dir_stat = stat_root_dir(&dir, path)?;
    let root_has_entry = |name: &Path| {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        rustix::fs::statat(&dir, name, flags).is_ok()
    };
    let excludes = Excludes::new(patterns, [path, &real_path], root_has_entry)?;
    let root = Root {
        path: path.as_os_str().as_bytes().to_vec(),
        stat: if file.is_some() { stat } else { dir_stat },
        dir,
        file,
        rules: Rules::Ignore(excludes),
        kept_files: AtomicU64::new(0),
        kept_bytes: AtomicU64::new(0),
        databases: Databases::default(),
        links: Arc::default(),
        first_pass: Default::default(),
        mounts: MountPoints::new(),
        original_mounts: None,
        original_dir: None,
    };
    Ok((root, real_path))
}

/// Returns the metadata of an open directory, and rejects pseudo file systems. The directory must be open, because only
/// that triggers an automount.
fn stat_root_dir(dir: &OwnedFd, display_path: &Path) -> Result<Stat> {
    if is_pseudo(dir) {
        return Err(fault::invalid(format!(
            "root {display_path:?} is on a pseudo file system, which holds no data"
        )));
    }
    rustix::fs::fstat(dir).map_err(fault::io_at("open root", display_path))
}

const OPEN_DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens a directory and returns its resolved path. `display_path` appears in errors.
fn open_and_resolve(dir: &Path, display_path: &Path) -> Result<(OwnedFd, PathBuf)> {
    let dir = rustix::fs::open(dir, OPEN_DIR_FLAGS, Mode::empty())
        .map_err(fault::io_at("open root", display_path))?;
    let resolved = place_of(&dir).map_err(fault::io_at("resolve", display_path))?;
    Ok((dir, resolved))
}

/// Opens a directory and returns its resolved path, if `allow` permits that path. The check follows the open, because a
/// path that was checked earlier could have been replaced since.
pub fn open_allowed(dir: &Path, allow: &[PathBuf]) -> Result<(OwnedFd, PathBuf)> {
    let (opened, resolved) = open_and_resolve(dir, dir)?;
    check_allowed(&resolved, allow)?;
    Ok((opened, resolved))
}

/// Checks that a path is inside one of the allowed directories.
pub fn check_allowed(path: &Path, allow: &[PathBuf]) -> Result<()> {
    let allowed = allow.iter().any(|allowed| {
        path.starts_with(allowed) || allowed.canonicalize().is_ok_and(|real| path.starts_with(real))
    });
    if allowed {
        return Ok(());
    }
    Err(fault::denied(format!(
        "{} is not allowed on this host; add it to `allow` in agent.toml and reload the agent",
        path.display()
    )))
}

/// Opens a path below a root without following any symbolic link, even if components of the path were moved or
/// replaced.
pub fn open_beneath(root: &OwnedFd, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    holdfast_fs::open_below(root, path.as_os_str().as_bytes(), flags, Mode::empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::FileType;

    fn spec(root: &Path, exclude: &[&str]) -> FilesSpec {
        FilesSpec {
            roots: vec![root.to_str().unwrap().to_owned()],
            exclude: exclude.iter().map(|e| (*e).to_owned()).collect(),
            ..FilesSpec::default()
        }
    }

    #[test]
    fn roots_outside_allow_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (inside, outside) = (dir.path().join("in"), dir.path().join("out"));
        std::fs::create_dir_all(&inside).unwrap();
        std::fs::create_dir_all(&outside).unwrap();
        std::os::unix::fs::symlink(&outside, inside.join("link")).unwrap();
        let allow = [inside.clone()];
        assert!(Selection::open(&spec(&inside, &[]), &allow, &[]).is_ok());
        for bad in [
            &outside,
            &inside.join("link"),
            &inside.join("../out"),
            &PathBuf::from("in"),
        ] {
            assert!(Selection::open(&spec(bad, &[]), &allow, &[]).is_err(), "{bad:?}");
        }
        assert!(
            Selection::open(&spec(&inside, &[]), &[], &[]).is_err(),
            "an empty `allow` list permits nothing"
        );
    }

    #[test]
    fn excludes_follow_gitignore_syntax() {
        let dir = tempfile::tempdir().unwrap();
        let allow = [dir.path().to_owned()];
        let rules = ["*.tmp", "/cache/", "!keep.tmp"];
        let selection = Selection::open(&spec(dir.path(), &rules), &allow, &[]).unwrap();
        let root = &selection.roots[0];
        let is_left_out =
            |path: &str, kind| root.rules.fate(Path::new(path), kind, &root.dir) == EntryAction::Leave;
        assert!(is_left_out("a/b.tmp", FileType::RegularFile));
        assert!(!is_left_out("a/keep.tmp", FileType::RegularFile));
        assert!(is_left_out("cache", FileType::Directory));
        assert!(!is_left_out("a/cache", FileType::Directory));
        assert!(Selection::open(&spec(dir.path(), &["a{b"]), &allow, &[]).is_err());
    }

    #[test]
    fn pseudo_file_systems_are_refused() {
        let allow = [PathBuf::from("/")];
        assert!(Selection::open(&spec(Path::new("/proc"), &[]), &allow, &[]).is_err());
    }
}
