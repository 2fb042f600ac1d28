//! Keeps each SQLite database and its side files together in an in-place restore. A log or journal from another time
//! would undo or corrupt the database that it is applied to.
//!
//! The survey records a decision for each affected database, and the restore follows it.

use super::lookup;
use crate::{
    BlobOpener, Result, Snapshot,
    plan::{Paths, Plan},
    read::{
        content::SegmentReader,
        file_segments,
        tree::{descend, resolve::ResolvedPath},
    },
    sqlite::{self, Usage},
};
use holdfast_repo::{Entry, EntryKind, Segment};
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags},
    io::Errno,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::BorrowedFd,
    sync::Arc,
};

/// The device and inode of a directory in the target, and a name in it.
type Key = (u64, u64, Vec<u8>);

enum Decision {
    /// The database is restored, and the side files with these suffixes are removed.
    Restore {
        /// The database's path in the snapshot.
        path: Vec<u8>,
        stale: Vec<&'static [u8]>,
        /// Whether the target has the database itself.
        exists: bool,
    },
    /// The existing database stays, so the snapshot's side files are not restored either.
    Keep,
    /// The existing database is open and equals the stored one, so none of its files is written.
    Open,
}

/// The decisions for the databases in the target.
#[derive(Default)]
pub(super) struct SideFiles {
    decisions: Mutex<BTreeMap<Key, Decision>>,
    /// The existing side files that the restore replaces with those of the snapshot.
    replaced: BTreeSet<Key>,
    /// The existing databases that are replaced.
    databases: Paths,
}

impl SideFiles {
    /// Records that `entry` is not restored.
    pub(super) fn plan_keep(&mut self, dir: BorrowedFd<'_>, entry: &Entry) {
        if may_be_database(entry)
            && sqlite::is_database(dir, &entry.name)
            && let Some(key) = key_of(dir, &entry.name)
        {
            self.decisions.get_mut().insert(key, Decision::Keep);
        }
    }

    /// Records that `entry` is restored. `is_same` is set if the `existing` file has the same content. Returns false if
    /// it would replace a database that is in use.
    pub(super) fn plan_restore(
        &mut self,
        dir: BorrowedFd<'_>,
        entry: &Entry,
        existing: Option<&fs::Stat>,
        is_same: bool,
        path: impl Fn() -> Vec<u8>,
    ) -> bool {
        let name = &entry.name[..];
        if let Some(database) = sqlite::database_of(name)
            && sqlite::stat_file(dir, name).is_some()
        {
            if !is_same && sqlite::usage(dir, database) != Usage::Unlocked {
                return false;
            }
            self.replaced.extend(key_of(dir, name));
        }
        if !may_be_database(entry)
            && !existing.is_some_and(|stat| sqlite::is_database_size(stat.st_size as u64))
        {
            return true;
        }
        let exists = |suffix: &&[u8]| sqlite::stat_file(dir, &[name, suffix].concat()).is_some();
        let stale: Vec<_> = sqlite::SUFFIXES.into_iter().filter(exists).collect();
        let has_pending = !stale.is_empty() && sqlite::has_pending(dir, name);
        let is_unchanged = is_same && !has_pending;
        let decision = match sqlite::usage(dir, name) {
            Usage::Open if is_unchanged => Decision::Open,
            Usage::Open | Usage::OpenWithHiddenLog => return false,
            // Users who cannot write to the directory need the empty log and the index.
            Usage::Unlocked if is_unchanged || !may_be_database(entry) => return true,
            Usage::Unlocked => {
                let is_database = sqlite::is_database(dir, name);
                if is_database && !is_same {
                    self.databases.add(0, &path);
                }
                if stale.is_empty() || !(has_pending || is_database) {
                    return true;
                }
                Decision::Restore {
                    path: path(),
                    stale,
                    exists: sqlite::stat_file(dir, name).is_some(),
                }
            }
        };
        let decisions = self.decisions.get_mut();
        decisions.extend(key_of(dir, name).map(|key| (key, decision)));
        true
    }

    /// Completes the decisions, and adds the replaced databases and the removed side files to the plan.
    pub(super) fn finish_plan(&mut self, plan: &mut Plan) {
        plan.databases = std::mem::take(&mut self.databases);
        for ((device, inode, name), decision) in self.decisions.get_mut() {
            if let Decision::Restore { path, stale, exists } = decision {
                let is_replaced = |suffix: &[u8]| {
                    self.replaced
                        .contains(&(*device, *inode, [&name[..], suffix].concat()))
                };
                stale.retain(|suffix| !(*exists && is_replaced(suffix)));
                for suffix in stale {
                    plan.side_files.add(0, || [&path[..], *suffix].concat());
                }
            }
        }
    }

    /// Whether `name` is a side file of a database that is not restored.
    pub(super) fn is_withheld(&self, dir: BorrowedFd<'_>, name: &[u8]) -> bool {
        let is_kept = |decision: &mut Decision| matches!(decision, Decision::Keep);
        sqlite::database_of(name).is_some_and(|database| self.with(dir, database, is_kept))
    }

    /// Whether `name` is an open, unchanged database, or one of its side files.
    pub(super) fn is_open(&self, dir: BorrowedFd<'_>, name: &[u8]) -> bool {
        self.with(dir, sqlite::database_of(name).unwrap_or(name), |decision| {
            matches!(decision, Decision::Open)
        })
    }

    /// Removes the stale side files of the database `name`. Call this when the database is complete: until then, the
    /// previous database still needs them. Later calls do nothing.
    pub(super) fn remove_stale(
        &self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        save: impl Fn(&[u8]) -> rustix::io::Result<()>,
    ) -> rustix::io::Result<()> {
        let suffixes = self.with(dir, name, |decision| match decision {
            Decision::Restore { stale, .. } => std::mem::take(stale),
            Decision::Keep | Decision::Open => Vec::new(),
        });
        for suffix in suffixes {
            let side_name = [name, suffix].concat();
            save(&side_name)?;
            match fs::unlinkat(dir, side_name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }

    /// Whether `entry` is a database of which the target has only side files.
    pub(super) fn has_orphans(&self, dir: BorrowedFd<'_>, entry: &Entry) -> bool {
        let is_absent = |decision: &mut Decision| matches!(decision, Decision::Restore { exists: false, .. });
        may_be_database(entry)
            && self.with(dir, &entry.name, is_absent)
            && lookup::stat(dir, &entry.name).is_none()
    }

    /// Applies `action` to the decision for a database. Returns the default value if there is none.
    fn with<T: Default>(
        &self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        action: impl FnOnce(&mut Decision) -> T,
    ) -> T {
        if self.decisions.lock().is_empty() {
            return T::default();
        }
        let Some(key) = key_of(dir, name) else {
            return T::default();
        };
        self.decisions
            .lock()
            .get_mut(&key)
            .map(action)
            .unwrap_or_default()
    }
}

fn key_of(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Key> {
    let stat = fs::fstat(dir).ok()?;
    Some((stat.st_dev, stat.st_ino, name.to_vec()))
}

pub(super) fn may_be_database(entry: &Entry) -> bool {
    matches!(entry.kind, EntryKind::File { size, .. } if sqlite::is_database_size(size))
}

/// Returns the log and the journal that the snapshot has for a selected database. They are stored separately if
/// the agent could not merge them.
pub(super) fn stored_with(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    selected: &ResolvedPath,
) -> Result<Vec<ResolvedPath>> {
    let mut found = Vec::new();
    let (EntryKind::File { size, content, .. }, Some((name, parents)), true) = (
        &selected.entry.kind,
        selected.below.split_last(),
        may_be_database(&selected.entry),
    ) else {
        return Ok(found);
    };
    let top = &snapshot.root().sealed.trees[selected.tree].entry;
    for suffix in [sqlite::WAL, sqlite::JOURNAL] {
        let below = [parents, &[[&name[..], suffix].concat()]].concat();
        if let Some(entry) = descend(opener, top.clone(), &below)?
            && matches!(entry.kind, EntryKind::File { size: 1.., .. })
        {
            let tree = selected.tree;
            found.push(ResolvedPath { tree, below, entry });
        }
    }
    if found.is_empty() {
        return Ok(found);
    }
    let (mut first, mut head) = (None, Vec::new());
    file_segments::visit(opener, content, *size, &mut |_, segment: Segment| {
        first.get_or_insert(segment);
        Ok(())
    })?;
    if let Some(first) = first.filter(|first| !matches!(first, Segment::Hole(_))) {
        let mut reader = SegmentReader::new(opener.reader(), Arc::default())?;
        let fetched = reader.fetch([&first])?;
        reader.read(&first, &fetched, &mut head)?;
    }
    found.retain(|_| head.starts_with(sqlite::HEADER));
    Ok(found)
}
