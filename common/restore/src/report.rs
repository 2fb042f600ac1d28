//! What a restore did, and what it could not do.

use crate::{RestoreError, path::shown, plan::Plan, problem::Problem};
use holdfast_core::{ErrorKind, HasKind, limits::LISTED_PROBLEMS_MAX};
use holdfast_proto::v1;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

impl From<Problem> for v1::Problem {
    fn from(problem: Problem) -> Self {
        Self {
            path: problem.path.into(),
            reason: problem.reason,
        }
    }
}

/// Problems: their exact number, and the first of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Problems {
    /// At most `limits::LISTED_PROBLEMS_MAX`.
    pub listed: Vec<Problem>,
    /// All of them.
    pub count: u64,
}

impl Problems {
    pub(crate) fn add(&mut self, other: Self) {
        self.count += other.count;
        self.listed.extend(other.listed);
        self.listed.truncate(LISTED_PROBLEMS_MAX);
    }

    /// What helps, each advice once.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        let mut hints: Vec<&str> = Vec::new();
        for hint in self.listed.iter().filter_map(|problem| problem.hint.as_deref()) {
            if !hints.contains(&hint) {
                hints.push(hint);
            }
        }
        (!hints.is_empty()).then(|| hints.join("; "))
    }
}

/// A user or group that this host does not know as the snapshot does: by that name, or at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerInDoubt {
    /// A group, not a user.
    pub is_group: bool,
    /// The number, which things keep.
    pub id: u32,
    /// The name in the snapshot; empty where it has none.
    pub name: Vec<u8>,
    /// Whose number it is here; empty for nobody's.
    pub here: Vec<u8>,
    /// Things that have this owner now.
    pub entries: u64,
}

/// In a sentence, for people.
impl fmt::Display for OwnerInDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, entries, .. } = self;
        let (name, here) = (shown(&self.name), shown(&self.here));
        let (kind, their) = if self.is_group {
            ("group", "its")
        } else {
            ("user", "their")
        };
        match (name.is_empty(), here.is_empty()) {
            (false, false) => write!(
                f,
                "{kind} {name} does not exist here: {here}, with the same ID {id}, now owns {entries} of {their} \
                 files"
            ),
            (false, true) => write!(
                f,
                "{kind} {name} does not exist here: the unassigned ID {id} now owns {entries} of {their} files"
            ),
            _ => write!(
                f,
                "{kind} {id} had no name: {here}, with the same ID here, now owns {entries} of {their} files"
            ),
        }
    }
}

/// What a restore did, or in a dry run would do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// Regular files.
    pub files: u64,
    /// Directories, those of the snapshot only.
    pub dirs: u64,
    /// Symbolic links.
    pub symlinks: u64,
    /// Fifos and devices.
    pub others: u64,
    /// Bytes of content.
    pub bytes: u64,
    /// Those of them that were there already, and were neither fetched nor written.
    pub bytes_kept: u64,
    /// Things that were in the target and not in the snapshot, and were removed.
    pub removed: u64,
    /// Mounted file systems that were met and left alone while removing.
    pub mounts_kept: u64,
    /// Things that were left alone while removing, since the backup left them out on purpose.
    pub left_out_kept: u64,
    /// Entries whose owner could not be restored, because only root may; no problems otherwise.
    pub owners_kept: u64,
    /// Owners that may not be the ones meant; no problems otherwise. The most frequent come first.
    pub owners_in_doubt: Vec<OwnerInDoubt>,
    /// Entries without some of their extended attributes or flags, because only root may set them or the file
    /// system of the target has none; no problems otherwise.
    pub attributes_left: u64,
    /// Entries without their mode or time, because the file system of the target refuses to set them; no problems otherwise.
    pub modes_left: u64,
    /// Deleting was asked for, and did not happen since something could not be restored.
    pub is_delete_withheld: bool,
    /// What was planned; none of a cluster.
    pub plan: Option<Plan>,
    /// What was left out since it gives rights on this host; no problems otherwise.
    pub privileges_left: Problems,
    /// What could not be restored. Nothing is left under the name of a file that is listed here
    /// for its content, unless it was there before: one that is rewritten in place keeps what was right, is
    /// private, and has a time of 1970.
    pub problems: Problems,
}

impl RestoreReport {
    /// Adds what another part of the same restore did.
    pub(crate) fn add(&mut self, other: Self) {
        let Self {
            files,
            dirs,
            symlinks,
            others,
            bytes,
            bytes_kept,
            removed,
            mounts_kept,
            left_out_kept,
            owners_kept,
            owners_in_doubt,
            attributes_left,
            modes_left,
            is_delete_withheld,
            plan: _,
            privileges_left,
            problems,
        } = other;
        self.files += files;
        self.dirs += dirs;
        self.symlinks += symlinks;
        self.others += others;
        self.bytes += bytes;
        self.bytes_kept += bytes_kept;
        self.removed += removed;
        self.mounts_kept += mounts_kept;
        self.left_out_kept += left_out_kept;
        self.owners_kept += owners_kept;
        self.owners_in_doubt.extend(owners_in_doubt);
        self.attributes_left += attributes_left;
        self.modes_left += modes_left;
        self.is_delete_withheld |= is_delete_withheld;
        self.privileges_left.add(privileges_left);
        self.problems.add(problems);
    }

    /// `Partial` when something could not be restored.
    #[must_use]
    pub fn kind(&self) -> Option<ErrorKind> {
        (self.problems.count > 0).then_some(ErrorKind::Partial)
    }
}

/// Collects problems from several threads.
#[derive(Debug, Default)]
pub(crate) struct ProblemList(Mutex<Problems>);

impl ProblemList {
    /// Notes an error that concerns one path.
    pub(crate) fn add(&self, path: Vec<u8>, error: &RestoreError) {
        let error = error.cause();
        self.push(Problem {
            path,
            kind: error.kind(),
            reason: error.to_string(),
            hint: error.hint(),
        });
    }

    pub(crate) fn add_text(&self, path: Vec<u8>, kind: ErrorKind, reason: String) {
        self.push(Problem {
            path,
            kind,
            reason,
            hint: None,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().count == 0
    }

    pub(crate) fn push(&self, problem: Problem) {
        let mut problems = self.0.lock();
        problems.count += 1;
        if problems.listed.len() < LISTED_PROBLEMS_MAX {
            problems.listed.push(problem);
        }
    }

    /// What was collected, in the order of paths.
    pub(crate) fn take(&self) -> Problems {
        let mut problems = std::mem::take(&mut *self.0.lock());
        problems.listed.sort_by(|a, b| a.path.cmp(&b.path));
        problems
    }
}

/// Counters of what was placed.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) files: AtomicU64,
    pub(crate) dirs: AtomicU64,
    pub(crate) symlinks: AtomicU64,
    pub(crate) others: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) bytes_kept: AtomicU64,
    pub(crate) owners_kept: AtomicU64,
    pub(crate) removed: AtomicU64,
    pub(crate) mounts_kept: AtomicU64,
    pub(crate) left_out_kept: AtomicU64,
    pub(crate) attributes_left: AtomicU64,
    pub(crate) modes_left: AtomicU64,
}

impl Counts {
    pub(crate) fn report(&self, problems: &ProblemList) -> RestoreReport {
        RestoreReport {
            files: self.files.load(Relaxed),
            dirs: self.dirs.load(Relaxed),
            symlinks: self.symlinks.load(Relaxed),
            others: self.others.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            bytes_kept: self.bytes_kept.load(Relaxed),
            owners_kept: self.owners_kept.load(Relaxed),
            owners_in_doubt: Vec::new(),
            privileges_left: Problems::default(),
            removed: self.removed.load(Relaxed),
            mounts_kept: self.mounts_kept.load(Relaxed),
            left_out_kept: self.left_out_kept.load(Relaxed),
            attributes_left: self.attributes_left.load(Relaxed),
            modes_left: self.modes_left.load(Relaxed),
            is_delete_withheld: false,
            plan: None,
            problems: problems.take(),
        }
    }
}
