//! The report of a restore: counts of what was restored, and the problems that occurred.

use crate::{RestoreError, path::shown, plan::Plan, problem::Problem};
use holdfast_core::{ErrorKind, HasKind, limits::LISTED_PROBLEMS_MAX};
use holdfast_proto::v1;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// Joins the first `max` items with commas, and counts the rest.
pub fn list_first(items: &[String], max: usize) -> String {
    let listed = items[..items.len().min(max)].join(", ");
    match items.len().saturating_sub(max) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

impl From<Problem> for v1::Problem {
    fn from(problem: Problem) -> Self {
        Self {
            path: problem.path.into(),
            reason: problem.reason,
        }
    }
}

/// The exact number of problems, and a bounded list of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Problems {
    /// The first problems, up to `limits::LISTED_PROBLEMS_MAX`.
    pub listed: Vec<Problem>,
    /// The total number of problems.
    pub count: u64,
}

impl Problems {
    pub fn add(&mut self, other: Self) {
        self.count += other.count;
        self.listed.extend(other.listed);
        self.listed.truncate(LISTED_PROBLEMS_MAX);
    }

    /// The distinct hints of the listed problems, joined into one text.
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

/// A user or group of the snapshot that has no account with the same name on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerInDoubt {
    /// Whether it is a group rather than a user.
    pub is_group: bool,
    /// The numeric ID, which the restored files keep.
    pub id: u32,
    /// The name in the snapshot; empty if it had none.
    pub name: Vec<u8>,
    /// The name of the local account with this ID; empty if there is none.
    pub here: Vec<u8>,
    /// The number of restored entries with this owner.
    pub entries: u64,
}

/// Formats a warning for the operator.
impl fmt::Display for OwnerInDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, entries, .. } = self;
        let (name, local_name) = (shown(&self.name), shown(&self.here));
        let (kind, their) = if self.is_group {
            ("group", "its")
        } else {
            ("user", "their")
        };
        match (name.is_empty(), local_name.is_empty()) {
            (false, false) => write!(
                f,
                "{kind} {name} does not exist here: {local_name}, with the same ID {id}, now owns {entries} of {their} \
                 files"
            ),
            (false, true) => write!(
                f,
                "{kind} {name} does not exist here: the unassigned ID {id} now owns {entries} of {their} files"
            ),
            _ => write!(
                f,
                "{kind} {id} had no name: {local_name}, with the same ID here, now owns {entries} of {their} files"
            ),
        }
    }
}

/// What a restore did or, in a dry run, would do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// Regular files.
    pub files: u64,
    /// Directories that are part of the snapshot.
    pub dirs: u64,
    /// Symbolic links.
    pub symlinks: u64,
    /// FIFOs and devices.
    pub others: u64,
    /// Bytes of content.
    pub bytes: u64,
    /// Bytes of content that the target already had, and that were neither fetched nor written.
    pub bytes_kept: u64,
    /// Entries that were deleted from the target because they are not in the snapshot.
    pub removed: u64,
    /// Mount points that were skipped during deletion.
    pub mounts_kept: u64,
    /// Entries that were not deleted, because the backup deliberately excluded them.
    pub left_out_kept: u64,
    /// Entries whose owner was not restored, because that requires root. Not counted as problems.
    pub owners_kept: u64,
    /// Owners that may be the wrong account on this host, most frequent first. Not counted as problems.
    pub owners_in_doubt: Vec<OwnerInDoubt>,
    /// Entries that lack some extended attributes or flags, because setting them requires root or the target file
    /// system does not support them. Not counted as problems.
    pub attributes_left: u64,
    /// Entries whose mode or time the target file system refused to set. Not counted as problems.
    pub modes_left: u64,
    /// Whether deletion was requested, but skipped because some entries could not be restored.
    pub is_delete_withheld: bool,
    /// The restore plan; `None` for a PostgreSQL cluster.
    pub plan: Option<Plan>,
    /// Entries or attributes that were omitted because they would grant privileges on this host. Not counted as
    /// problems.
    pub privileges_left: Problems,
    /// The entries that could not be restored. If a file's content failed, no file is left under its name unless one
    /// existed before. A file that was being rewritten in place keeps its correct parts, is private, and has a
    /// timestamp in 1970.
    pub problems: Problems,
}

impl RestoreReport {
    /// Merges the report of another part of the same restore.
    pub fn add(&mut self, other: Self) {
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

    /// Returns `Partial` if any entry could not be restored, and otherwise `None`.
    pub fn kind(&self) -> Option<ErrorKind> {
        (self.problems.count > 0).then_some(ErrorKind::Partial)
    }
}

/// Collects problems from several threads.
#[derive(Debug, Default)]
pub struct ProblemList(Mutex<Problems>);

impl ProblemList {
    /// Records an error for one path.
    pub fn add(&self, path: Vec<u8>, error: &RestoreError) {
        let error = error.cause();
        self.push(Problem {
            path,
            kind: error.kind(),
            reason: error.to_string(),
            hint: error.hint(),
            code: error.code(),
        });
    }

    pub fn add_text(&self, path: Vec<u8>, kind: ErrorKind, reason: String) {
        self.push(Problem {
            path,
            kind,
            reason,
            hint: None,
            code: None,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().count == 0
    }

    pub fn push(&self, problem: Problem) {
        let mut problems = self.0.lock();
        problems.count += 1;
        if problems.listed.len() < LISTED_PROBLEMS_MAX {
            problems.listed.push(problem);
        }
    }

    /// Takes the collected problems, sorted by path.
    pub fn take(&self) -> Problems {
        let mut problems = std::mem::take(&mut *self.0.lock());
        problems.listed.sort_by(|a, b| a.path.cmp(&b.path));
        problems
    }
}

/// The counters that a restore's threads share. See the fields of `RestoreReport`.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub files: AtomicU64,
    pub dirs: AtomicU64,
    pub symlinks: AtomicU64,
    pub others: AtomicU64,
    pub bytes: AtomicU64,
    pub(crate) bytes_kept: AtomicU64,
    pub owners_kept: AtomicU64,
    pub removed: AtomicU64,
    pub(crate) mounts_kept: AtomicU64,
    pub(crate) left_out_kept: AtomicU64,
    pub(crate) attributes_left: AtomicU64,
    pub modes_left: AtomicU64,
}

impl Counts {
    pub fn report(&self, problems: &ProblemList) -> RestoreReport {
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
