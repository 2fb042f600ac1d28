//! What a source selects: roots, rules of what is left out, mounts, and what is never read.

mod excludes;
pub mod git;
mod left_out;
mod mounts;
pub mod postgres;
mod rules;

pub use excludes::Excludes;
pub(crate) use mounts::is_pseudo;
pub use rules::{Fate, Rules};

use crate::error::{AgentError, Result};
use excludes::Patterns;
use holdfast_fs::place_of;
use holdfast_proto::v1::FilesSpec;
use mounts::{MountPoints, MountTable};
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use std::{
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

/// Most roots of one source.
pub(crate) const ROOTS_MAX: usize = 1024;

/// One root, opened.
#[derive(Debug)]
pub struct Root {
    /// What its tree is called in the snapshot: an absolute path, on this host or of our own making.
    pub path: Vec<u8>,
    /// The directory, or the file's parent.
    pub dir: OwnedFd,
    /// The file's name in it, when the root is a single file.
    pub file: Option<Vec<u8>>,
    /// What it is.
    pub stat: Stat,
    /// What of it is read, and how.
    pub rules: Rules,
    mounts: MountPoints,
}

impl Root {
    /// Opens a directory as the tree of that name. Whether it may be read here is for the caller to check.
    ///
    /// # Errors
    /// `Io` when it cannot be opened as a directory, `Invalid` when it holds no data.
    pub fn at(name: &str, dir: &Path, rules: Rules) -> Result<Self> {
        let opened =
            rustix::fs::open(dir, AS_DIR, Mode::empty()).map_err(AgentError::io("open root", dir))?;
        Self::of(name, &opened, dir, rules)
    }

    /// The same of a directory that is open; errors name `shown`.
    pub(crate) fn of(name: &str, dir: &OwnedFd, shown: &Path, rules: Rules) -> Result<Self> {
        // With a place of its own where it is listed.
        let dir = rustix::fs::openat(dir, ".", AS_DIR, Mode::empty())
            .map_err(AgentError::io("open root", shown))?;
        let stat = look(&dir, shown)?;
        Ok(Self {
            path: name.as_bytes().to_vec(),
            dir,
            file: None,
            stat,
            rules,
            mounts: MountPoints::new(),
        })
    }
}

/// A root that cannot be opened.
#[derive(Debug)]
pub struct MissingRoot {
    /// As the source's settings have it.
    pub path: PathBuf,
    /// What the system says.
    pub reason: std::io::Error,
}

/// What a run reads.
#[derive(Debug)]
pub struct Selection {
    /// The roots that are there, in the order of the source's settings.
    pub roots: Vec<Root>,
    /// The others.
    pub missing: Vec<MissingRoot>,
    patterns: Patterns,
    cross_mounts: bool,
    /// (device, inode) of directories that are never read: our own state.
    own: Vec<(u64, u64)>,
}

impl Selection {
    /// Checks a source's settings against what this agent allows, and opens its roots.
    ///
    /// # Errors
    /// `NotAllowed` for a root outside `allow`; `Invalid` for rules that do not parse; `Io` when no
    /// root can be opened.
    pub fn open(spec: &FilesSpec, allow: &[PathBuf], own: &[PathBuf]) -> Result<Self> {
        if spec.roots.is_empty() || spec.roots.len() > ROOTS_MAX {
            return Err(AgentError::Invalid(format!(
                "a file source must have 1 to {ROOTS_MAX} roots"
            )));
        }
        let patterns = Patterns::new(&spec.exclude);
        let (mut roots, mut missing) = (Vec::new(), Vec::new());
        for root in &spec.roots {
            match open_root(root, &patterns, allow) {
                Ok(root) => roots.push(root),
                Err(AgentError::Io { path, source, .. }) => {
                    missing.push(MissingRoot { path, reason: source })
                }
                Err(error) => return Err(error),
            }
        }
        if roots.is_empty() {
            return Err(all_missing(missing));
        }
        // Behind the opening, at which automounters mount.
        let mounts = MountTable::read();
        for (root, real) in &mut roots {
            root.mounts = mounts.below(real);
        }
        Ok(Self {
            roots: roots.into_iter().map(|(root, _)| root).collect(),
            missing,
            patterns,
            cross_mounts: spec.cross_mounts,
            own: places(own),
        })
    }

    /// These roots, over all mounts; `own` is never read.
    #[must_use]
    pub fn of_roots(roots: Vec<Root>, own: &[PathBuf]) -> Self {
        Self {
            roots,
            missing: Vec::new(),
            patterns: Patterns::default(),
            cross_mounts: true,
            own: places(own),
        }
    }

    /// Exclude patterns that had no effect so far. None are named while a root is missing: they may be meant for that.
    #[must_use]
    pub fn unused_excludes(&self) -> Vec<&str> {
        if self.missing.is_empty() {
            self.patterns.unused()
        } else {
            Vec::new()
        }
    }
}

/// Devices and inodes of those directories that are there.
fn places(dirs: &[PathBuf]) -> Vec<(u64, u64)> {
    dirs.iter()
        .filter_map(|path| rustix::fs::stat(path).ok())
        .map(|stat| (stat.st_dev, stat.st_ino))
        .collect()
}

/// Why nothing can be backed up: what is wrong with the first root, and that the others are no better.
fn all_missing(missing: Vec<MissingRoot>) -> AgentError {
    let others = missing.len().saturating_sub(1);
    let Some(MissingRoot { path, reason }) = missing.into_iter().next() else {
        return AgentError::Invalid("the source has no root".into());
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
    AgentError::Io {
        action: "open root",
        path,
        source: std::io::Error::new(reason.kind(), text),
    }
}

/// Opens a root, and says where it really is.
fn open_root(root: &str, patterns: &Patterns, allow: &[PathBuf]) -> Result<(Root, PathBuf)> {
    let path = Path::new(root);
    let plain = path.is_absolute()
        && path
            .components()
            .all(|c| !matches!(c, std::path::Component::ParentDir));
    if !plain {
        return Err(AgentError::Invalid(format!(
            "root {root:?}: use an absolute path without '..'"
        )));
    }
    // Links in the root's own path are followed once, here; what they lead to must be allowed too.
    let real = path.canonicalize().map_err(AgentError::io("open root", path))?;
    check_allowed(&real, allow)?;
    let stat = rustix::fs::stat(&real).map_err(AgentError::io("open root", path))?;
    let kind = rustix::fs::FileType::from_raw_mode(stat.st_mode);
    let is_dir = kind.is_dir();
    if !is_dir && !kind.is_file() {
        return Err(AgentError::Invalid(format!(
            "root {root:?} is neither a directory nor a regular file; for a disk, specify its mount point"
        )));
    }
    let (above, file) = match (is_dir, real.parent(), real.file_name()) {
        (false, Some(parent), Some(name)) => (parent.to_owned(), Some(name.as_bytes().to_vec())),
        _ => (real.clone(), None),
    };
    // It may be another one by now.
    let (dir, place) = open_place(&above, path)?;
    let real = file
        .as_ref()
        .map_or_else(|| place.clone(), |name| place.join(OsStr::from_bytes(name)));
    check_allowed(&real, allow)?;
    let dir_stat = look(&dir, path)?;
    let has = |name: &Path| {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        rustix::fs::statat(&dir, name, flags).is_ok()
    };
    let excludes = Excludes::new(patterns, [path, &real], has)?;
    let root = Root {
        path: path.as_os_str().as_bytes().to_vec(),
        stat: if file.is_some() { stat } else { dir_stat },
        dir,
        file,
        rules: Rules::Ignore(excludes),
        mounts: MountPoints::new(),
    };
    Ok((root, real))
}

/// Looks at an open directory, which must hold data. Not before it is open: an automounter mounts what belongs there only then.
fn look(dir: &OwnedFd, shown: &Path) -> Result<Stat> {
    if is_pseudo(dir) {
        return Err(AgentError::Invalid(format!(
            "root {shown:?} is on a pseudo file system, which holds no data"
        )));
    }
    rustix::fs::fstat(dir).map_err(AgentError::io("open root", shown))
}

const AS_DIR: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens a directory and asks where it is. Errors name `shown`.
fn open_place(dir: &Path, shown: &Path) -> Result<(OwnedFd, PathBuf)> {
    let dir = rustix::fs::open(dir, AS_DIR, Mode::empty()).map_err(AgentError::io("open root", shown))?;
    let place = place_of(&dir).map_err(AgentError::io("resolve", shown))?;
    Ok((dir, place))
}

/// Opens a directory, and says where it is, if that is allowed: looked at before, its path could lead elsewhere by now.
///
/// # Errors
/// `NotAllowed`, or `Io` for what is not there.
pub(crate) fn open_allowed(dir: &Path, allow: &[PathBuf]) -> Result<(OwnedFd, PathBuf)> {
    let (opened, place) = open_place(dir, dir)?;
    check_allowed(&place, allow)?;
    Ok((opened, place))
}

/// Whether a path lies in one of the allowed directories.
///
/// # Errors
/// `NotAllowed`, with the line that would allow it.
pub fn check_allowed(path: &Path, allow: &[PathBuf]) -> Result<()> {
    let allowed = allow.iter().any(|allowed| {
        path.starts_with(allowed) || allowed.canonicalize().is_ok_and(|real| path.starts_with(real))
    });
    if allowed {
        return Ok(());
    }
    Err(AgentError::NotAllowed(format!(
        "{} is not allowed on this host; add it to `allow` in agent.toml and reload the agent",
        path.display()
    )))
}

/// Opens a path below a root without following any link, wherever the path's parts have gone.
pub(crate) fn open_beneath(root: &OwnedFd, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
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
    fn nothing_is_read_that_is_not_allowed() {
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
            "nothing is allowed until told"
        );
    }

    #[test]
    fn rules_are_those_of_gitignore() {
        let dir = tempfile::tempdir().unwrap();
        let allow = [dir.path().to_owned()];
        let rules = ["*.tmp", "/cache/", "!keep.tmp"];
        let selection = Selection::open(&spec(dir.path(), &rules), &allow, &[]).unwrap();
        let root = &selection.roots[0];
        let is_left_out = |path: &str, kind| root.rules.fate(Path::new(path), kind, &root.dir) == Fate::Leave;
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
