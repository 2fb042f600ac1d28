//! The rules of a root, which decide which of its entries are read and how.

use super::{Excludes, entry_action::EntryAction};
use crate::selection::{
    git::{GitRules, StagedRead},
    paged::{DatabaseRules, PagedFile},
};
use rustix::fs::FileType;
use std::{
    collections::BTreeSet,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The number of hexadecimal digits in the name of a WAL segment.
const WAL_NAME_LEN: usize = 24;

/// The rules that select the entries of a root.
#[derive(Debug)]
pub enum Rules {
    /// Everything except the paths that these patterns exclude.
    Ignore(Excludes),
    /// The files that belong in a backup of the running database that owns the directory.
    Database(Box<dyn DatabaseRules>),
    /// Only the regular files with these names, directly in the root.
    Only(BTreeSet<Vec<u8>>),
    /// The Git repositories below the root.
    Git(Arc<GitRules>),
}

impl Rules {
    /// Whether a file with this name is a WAL segment that a cluster's backup includes.
    pub(crate) fn is_wal_segment(&self, name: &[u8]) -> bool {
        matches!(self, Self::Only(_)) && name.len() == WAL_NAME_LEN && name.iter().all(u8::is_ascii_hexdigit)
    }

    /// Whether the rules exclude nothing.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Ignore(rules) if rules.is_empty())
    }

    /// Returns the action for the entry at `path`, relative to the root. The entry has type `kind` and is in the
    /// directory `dir`.
    pub fn fate(&self, path: &Path, kind: FileType, dir: &OwnedFd) -> EntryAction {
        let is_excluded = match self {
            Self::Ignore(rules) => rules.is_excluded(path, kind.is_dir()),
            Self::Database(rules) => return rules.action(path, kind, dir),
            Self::Only(names) => !kind.is_file() || !names.contains(path.as_os_str().as_bytes()),
            Self::Git(rules) => !rules.includes(path.as_os_str().as_bytes()),
        };
        if is_excluded {
            EntryAction::Leave
        } else {
            EntryAction::Take
        }
    }

    /// Returns the action for an entry from its path and from whether it is a directory, or `None` if the rules need
    /// more than that.
    pub fn fate_by_name(&self, path: impl FnOnce() -> PathBuf, is_dir: bool) -> Option<EntryAction> {
        let is_excluded = match self {
            Self::Ignore(rules) => rules.is_excluded(&path(), is_dir),
            Self::Git(rules) => !rules.includes(path().as_os_str().as_bytes()),
            Self::Database(_) | Self::Only(_) => return None,
        };
        Some(if is_excluded {
            EntryAction::Leave
        } else {
            EntryAction::Take
        })
    }

    /// Returns the exclude rules to record in the snapshot, and subtracts their size from `budget`.
    pub fn recorded(&self, budget: &mut usize) -> Vec<String> {
        match self {
            Self::Ignore(rules) => rules.recorded(budget),
            Self::Database(_) | Self::Only(_) | Self::Git(_) => Vec::new(),
        }
    }

    /// Whether the files are expected to change while they are read. Such files are read only once: PostgreSQL repairs
    /// an inconsistent copy from its WAL, and Git replaces its files atomically.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Database(_) | Self::Git(_))
    }

    /// Returns the read order for a directory whose entries must be read in stages.
    pub(crate) fn staged_read(&self, path: impl FnOnce() -> PathBuf) -> Option<StagedRead> {
        match self {
            Self::Git(rules) => rules.staged_read(path().as_os_str().as_bytes()),
            Self::Ignore(_) | Self::Database(_) | Self::Only(_) => None,
        }
    }

    /// Whether a symbolic link at `path` points to data that belongs to the root but was moved elsewhere.
    pub fn is_moved_part(&self, path: &Path) -> bool {
        match self {
            Self::Database(rules) => rules.is_moved_part(path),
            Self::Ignore(_) | Self::Only(_) | Self::Git(_) => false,
        }
    }

    /// See [`DatabaseRules::reads_unchanged_files`].
    pub(crate) fn reads_unchanged_files(&self) -> Option<bool> {
        match self {
            Self::Database(rules) => rules.reads_unchanged_files(),
            Self::Ignore(_) | Self::Only(_) | Self::Git(_) => None,
        }
    }

    /// Returns the page layout of the file at `path`, if it is a relation file that a database rewrites page by page.
    pub fn relation(&self, path: &Path) -> Option<Box<dyn PagedFile + '_>> {
        match self {
            Self::Database(rules) => rules.paged_file(path),
            Self::Ignore(_) | Self::Only(_) | Self::Git(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn only_rule_selects_just_the_named_files() {
        let dir = OwnedFd::from(File::open("/").unwrap());
        let rules = Rules::Only([b"a".to_vec(), b"dir".to_vec()].into());
        let action = |path: &str, kind| rules.fate(Path::new(path), kind, &dir);
        assert_eq!(action("a", FileType::RegularFile), EntryAction::Take);
        for (path, kind) in [
            ("b", FileType::RegularFile),
            ("dir", FileType::Directory),
            ("a", FileType::Symlink),
            ("sub/a", FileType::RegularFile),
        ] {
            assert_eq!(action(path, kind), EntryAction::Leave, "{path}");
        }
        assert!(!rules.is_live() && rules.relation(Path::new("a")).is_none());
    }
}
