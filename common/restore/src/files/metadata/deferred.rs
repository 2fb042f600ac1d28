//! Renames and deletions that are deferred to the end of a restore, because they would lose data if the rest of the
//! restore failed.

use super::unlocked::{PROTECTION_FLAGS, preserving_attributes};
use crate::{files::metadata::inode_flags::set_flags, path::names, report::ProblemList, shown};
use holdfast_core::ErrorKind;
use holdfast_fs::open_dir;
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    os::fd::{AsFd as _, BorrowedFd},
};

/// Maximum number of deferred items.
const DEFERRED_MAX: usize = 100_000;

/// Why an entry currently has a temporary name.
pub(crate) enum DeferredKind {
    /// A completely restored entry, with the inode flags still to be set. It is renamed once the directory that
    /// occupies its name is deleted.
    Replacement(u32),
    /// An existing entry that was renamed to make way for a directory of the snapshot. It is deleted once everything is
    /// restored.
    Displaced,
    /// An incomplete file of an earlier restore. It is deleted unless this restore resumes it.
    Partial,
}

struct Item {
    kind: DeferredKind,
    /// The entry's temporary name.
    current_name: Vec<u8>,
    /// Path in the snapshot.
    path: Vec<u8>,
}

/// The deferred items, keyed by their path relative to the target.
#[derive(Default)]
pub(crate) struct Deferred(Mutex<BTreeMap<Vec<u8>, Item>>);

impl Deferred {
    /// Defers the entry with this path in the target and in the snapshot. Returns false if there are too many.
    pub fn add(
        &self,
        relative_path: Vec<u8>,
        path: Vec<u8>,
        current_name: &[u8],
        kind: DeferredKind,
    ) -> bool {
        let mut items = self.0.lock();
        let has_capacity = items.len() < DEFERRED_MAX;
        if has_capacity {
            items.insert(
                relative_path,
                Item {
                    kind,
                    current_name: current_name.to_vec(),
                    path,
                },
            );
        }
        has_capacity
    }

    /// Called when `name` in `dir` has been deleted. Gives that name to the replacement that waits for it, if any.
    pub(crate) fn rename_replacement(&self, dir: BorrowedFd<'_>, relative_path: &[u8], name: &[u8]) {
        let mut items = self.0.lock();
        if let Some(Item {
            kind: DeferredKind::Replacement(flags),
            current_name,
            ..
        }) = items.get(relative_path)
            && fs::renameat(dir, &current_name[..], dir, name).is_ok()
        {
            if *flags != 0
                && let Ok(file) = holdfast_fs::open_file(dir, name)
            {
                set_flags(file.as_fd(), *flags);
            }
            items.remove(relative_path);
        }
    }

    /// If the restore `succeeded`, deletes the displaced entries and incomplete files. Otherwise reports the names of
    /// the displaced entries.
    pub(crate) fn remove_displaced(&self, root: BorrowedFd<'_>, problems: &ProblemList, succeeded: bool) {
        self.0.lock().retain(|relative_path, item| {
            match item.kind {
                DeferredKind::Replacement(_) => return true,
                _ if succeeded && remove_sibling(root, relative_path, &item.current_name) => {}
                DeferredKind::Partial => {}
                DeferredKind::Displaced => {
                    let reason = format!(
                        "the previous entry with this name was kept as {}",
                        shown(&item.current_name)
                    );
                    tracing::warn!(path = %shown(&item.path), "{reason}");
                    problems.add_text(item.path.clone(), ErrorKind::Conflict, reason);
                }
            }
            false
        });
    }

    /// Deletes and reports the replacements that never got their final names.
    pub fn finish(&self, root: BorrowedFd<'_>, problems: &ProblemList) {
        for (relative_path, item) in std::mem::take(&mut *self.0.lock()) {
            remove_sibling(root, &relative_path, &item.current_name);
            problems.add_text(
                item.path,
                ErrorKind::Conflict,
                "a directory with this name exists and was not deleted".into(),
            );
        }
    }
}

/// Removes `name` from the parent directory of `relative_path`. Returns whether the entry is gone.
fn remove_sibling(root: BorrowedFd<'_>, relative_path: &[u8], name: &[u8]) -> bool {
    let mut relative_path = names(relative_path);
    relative_path.pop();
    let open = |root| {
        relative_path
            .iter()
            .try_fold(root, |dir: std::os::fd::OwnedFd, name| {
                open_dir(dir.as_fd(), name)
            })
            .ok()
    };
    root.try_clone_to_owned().ok().and_then(open).is_some_and(|dir| {
        let removed = preserving_attributes(dir.as_fd(), PROTECTION_FLAGS.bits(), || {
            fs::unlinkat(&dir, name, AtFlags::empty())
        });
        matches!(removed, Ok(()) | Err(Errno::NOENT))
    })
}
