//! Rules of a root: what of it is read, and how.

use super::Excludes;
use crate::selection::{
    git::{GitRules, StagedRead},
    postgres::{ClusterRules, RelationPages},
};
use rustix::fs::FileType;
use std::{
    collections::BTreeSet,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

/// What of a root is read.
#[derive(Debug)]
pub enum Rules {
    /// Everything but what these patterns leave out.
    Ignore(Excludes),
    /// What belongs into a backup of the running PostgreSQL cluster whose directory it is.
    Cluster(ClusterRules),
    /// Regular files of these names in the root itself, nothing else.
    Only(BTreeSet<Vec<u8>>),
    /// The Git repositories below the root.
    Git(Arc<GitRules>),
}

/// What becomes of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It is read.
    Take,
    /// An empty directory stands for it, whatever it is.
    Empty,
    /// As if it were not there.
    Leave,
}

impl Rules {
    /// Whether anything at all can be left out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Ignore(rules) if rules.is_empty())
    }

    /// What becomes of a path, relative to the root, which names something of that kind in `dir`.
    #[must_use]
    pub fn fate(&self, path: &Path, kind: FileType, dir: &OwnedFd) -> Fate {
        let is_left_out = match self {
            Self::Ignore(rules) => rules.leave_out(path, kind.is_dir()),
            Self::Cluster(rules) => return rules.fate(path, kind, dir),
            Self::Only(names) => !kind.is_file() || !names.contains(path.as_os_str().as_bytes()),
            Self::Git(rules) => !rules.includes(path.as_os_str().as_bytes()),
        };
        if is_left_out { Fate::Leave } else { Fate::Take }
    }

    /// What becomes of a path of which only the name is known, and perhaps whether it is a directory; none when more has to be.
    #[must_use]
    pub fn fate_by_name(&self, path: impl FnOnce() -> PathBuf, is_dir: bool) -> Option<Fate> {
        let is_left_out = match self {
            Self::Ignore(rules) => rules.leave_out(&path(), is_dir),
            Self::Git(rules) => !rules.includes(path().as_os_str().as_bytes()),
            Self::Cluster(_) | Self::Only(_) => return None,
        };
        Some(if is_left_out { Fate::Leave } else { Fate::Take })
    }

    /// The exclude rules as the snapshot records them, in what is left of `room`.
    #[must_use]
    pub fn recorded(&self, room: &mut usize) -> Vec<String> {
        match self {
            Self::Ignore(rules) => rules.recorded(room),
            Self::Cluster(_) | Self::Only(_) | Self::Git(_) => Vec::new(),
        }
    }

    /// Whether files change under the reader as a matter of course, and their owner has a log that repairs what was
    /// read of them, or replaces them atomically: they are read once.
    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Cluster(_) | Self::Git(_))
    }

    /// The plan for a directory whose entries must be read in a particular order.
    pub(crate) fn staged_read(&self, path: impl FnOnce() -> PathBuf) -> Option<StagedRead> {
        match self {
            Self::Git(rules) => rules.staged_read(path().as_os_str().as_bytes()),
            Self::Ignore(_) | Self::Cluster(_) | Self::Only(_) => None,
        }
    }

    /// Whether a symbolic link at that path stands for data that belongs to the root, and was moved elsewhere.
    #[must_use]
    pub fn is_moved_part(&self, path: &Path) -> bool {
        match self {
            Self::Cluster(rules) => rules.is_moved_part(path),
            Self::Ignore(_) | Self::Only(_) | Self::Git(_) => false,
        }
    }

    /// What is known of a file that a database rewrites page by page.
    #[must_use]
    pub fn relation(&self, path: &Path) -> Option<RelationPages<'_>> {
        match self {
            Self::Cluster(rules) => rules.relation(path),
            Self::Ignore(_) | Self::Only(_) | Self::Git(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn of_named_files_nothing_else_is_taken() {
        let dir = OwnedFd::from(File::open("/").unwrap());
        let rules = Rules::Only([b"a".to_vec(), b"dir".to_vec()].into());
        let fate = |path: &str, kind| rules.fate(Path::new(path), kind, &dir);
        assert_eq!(fate("a", FileType::RegularFile), Fate::Take);
        for (path, kind) in [
            ("b", FileType::RegularFile),
            ("dir", FileType::Directory),
            ("a", FileType::Symlink),
            ("sub/a", FileType::RegularFile),
        ] {
            assert_eq!(fate(path, kind), Fate::Leave, "{path}");
        }
        assert!(!rules.is_live() && rules.relation(Path::new("a")).is_none());
    }
}
