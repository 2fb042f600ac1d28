//! Follows the rows of a table through the WAL after an incident, to find those that were deleted.
//!
//! A row that has the key of a deleted one is another row. WAL has no keys, but each update links two row versions.

use super::{
    commit::{Commit, TableChange},
    versions::{Place, RowChange, Update, Version, Written},
};
use std::collections::BTreeMap;

/// What has become of a row since an incident. The variants are ordered by their doubt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// A row with its key is the same row.
    #[default]
    Kept,
    /// It may have been deleted, or an undo may have restored it.
    Unknown,
    /// A row with its key is another row.
    Deleted,
}

/// The rows of one table. The *origin* of a row is its version when the incident last changed it or, if it did not, first
/// changed the table.
#[derive(Debug, Default)]
pub(super) struct Lineage {
    /// The origin of each current version that another transaction wrote. A new row has none.
    origins: BTreeMap<Version, Option<Version>>,
    /// The deleted rows, by their origins.
    pub(super) deleted: BTreeMap<Version, Fate>,
    /// The current version of each updated row by its origin, and its last update. `may_change_key` covers the earlier
    /// updates too.
    successors: BTreeMap<Version, (Version, Update)>,
    /// Whether `origins` is no longer known.
    is_lost: bool,
    /// What may have happened to any row, without a record in `deleted`.
    removal: Fate,
    /// The value of `removal` at the last insertion, which may have reused a key.
    pub(super) fate: Fate,
}

impl Lineage {
    /// Follows a transaction. Returns the origins of the rows that it updated or deleted.
    pub(super) fn observe(
        &mut self,
        commit: &Commit,
        table: &TableChange,
        is_selected: bool,
    ) -> Vec<Version> {
        if !is_selected && (table.has_new_file || table.is_dropped) {
            self.forget();
        } else if is_selected && !commit.whole.is_empty() {
            // The undo compares all rows of these files.
            self.origins.retain(|(file, ..), _| !commit.whole.contains(file));
            self.successors
                .retain(|(file, ..), _| !commit.whole.contains(file));
        }
        let mut changed = Vec::new();
        for &file in &table.files {
            let written = commit.written.get(&file);
            match written.and_then(Written::in_order) {
                Some(changes) if !self.is_lost => {
                    let updates = written.filter(|_| !is_selected).into_iter();
                    let updates =
                        BTreeMap::from_iter(updates.flat_map(|found| found.updates.iter().copied()));
                    for change in changes {
                        self.follow_successor(file, change, updates.get(&change.at).copied());
                        changed.extend(self.follow(file, change, is_selected));
                    }
                }
                _ if is_selected && self.origins.is_empty() => {}
                _ => self.forget(),
            }
        }
        if !is_selected {
            self.note_removals(table, commit.undo_marker.is_some());
        }
        changed
    }

    /// The number of rows that are remembered.
    pub(super) fn len(&self) -> usize {
        self.origins.len() + self.deleted.len()
    }

    /// Stops following single rows.
    pub(super) fn forget(&mut self) {
        self.origins.clear();
        self.successors.clear();
        self.is_lost = true;
    }

    /// The current version and the `xmin` of each row that may have another key by now, by its origin.
    pub(super) fn rekeyed(&self) -> BTreeMap<Version, (Version, u32)> {
        (self.successors.iter())
            .filter(|(_, (_, update))| update.may_change_key)
            .map(|(origin, (version, update))| (*origin, (*version, update.xid)))
            .collect()
    }

    /// Must precede [`Self::follow`]. `update` is set if the change is an update by another transaction.
    fn follow_successor(&mut self, file: u32, change: RowChange, update: Option<Update>) {
        let version = |(block, line): Place| (file, block, line);
        let Some(old) = change.old.map(version) else {
            return;
        };
        let (origin, has_doubt) = match self.origins.get(&old) {
            None => (old, false),
            Some(None) => return,
            Some(&Some(origin)) => match self.successors.get(&origin) {
                Some((current, last)) if *current == old => (origin, last.may_change_key),
                // The place of the origin belongs to another row.
                _ => return,
            },
        };
        if let Some((new, mut update)) = change.new.map(version).zip(update) {
            update.may_change_key |= has_doubt;
            self.successors.insert(origin, (new, update));
        } else {
            self.successors.remove(&origin);
        }
    }

    fn follow(&mut self, file: u32, change: RowChange, is_selected: bool) -> Option<Version> {
        let version = |(block, line): Place| (file, block, line);
        let old = change.old.map(version);
        let origin = old.and_then(|old| self.origins.remove(&old).unwrap_or(Some(old)));
        match change.new {
            // The place is now the origin of this row.
            Some(new) if is_selected => _ = self.successors.remove(&version(new)),
            None if is_selected => {}
            Some(new) => _ = self.origins.insert(version(new), origin),
            None => self.deleted.extend(origin.map(|origin| (origin, Fate::Deleted))),
        }
        origin
    }

    fn note_removals(&mut self, table: &TableChange, is_undo: bool) {
        if table.is_truncated {
            self.removal = Fate::Deleted;
        } else if self.is_lost && table.rows.deleted > 0 {
            self.removal = self.removal.max(Fate::Unknown);
        }
        if is_undo && table.rows.inserted > 0 {
            for fate in self
                .deleted
                .values_mut()
                .chain([&mut self.removal, &mut self.fate])
            {
                *fate = Fate::Unknown.min(*fate);
            }
        } else if table.rows.added() > 0 {
            self.fate = self.fate.max(self.removal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::wal::{Lsn, Mark};

    const FILE: u32 = 7;

    /// A transaction that moves rows from one line pointer to another. Zero stands for none.
    fn commit(moves: &[(u16, u16)]) -> (Commit, TableChange) {
        let mark = Mark {
            lsn: Lsn(1),
            check: 0,
        };
        let mut commit = Commit::new(mark, 1, 0);
        let mut table = TableChange {
            files: vec![FILE],
            ..TableChange::default()
        };
        let place = |line: u16| (line > 0).then_some((0, line));
        let written = commit.written.entry(FILE).or_default();
        // The changes of subtransactions are merged in another order.
        for (at, &(old, new)) in moves.iter().enumerate().rev() {
            written.add(Some(&[RowChange {
                at: at as u64,
                old: place(old),
                new: place(new),
            }]));
            table.rows.inserted += u64::from(old == 0);
            table.rows.deleted += u64::from(new == 0);
        }
        (commit, table)
    }

    fn add(lineage: &mut Lineage, moves: &[(u16, u16)], is_selected: bool) -> Vec<Version> {
        let (commit, table) = commit(moves);
        lineage.observe(&commit, &table, is_selected)
    }

    #[test]
    fn a_deleted_row_is_traced_to_the_version_that_the_incident_wrote() {
        let mut lineage = Lineage::default();
        add(&mut lineage, &[(1, 11), (2, 12)], true);
        add(&mut lineage, &[(11, 21), (21, 22), (12, 23)], false);
        // A new row passes through the place that a retained one has vacated.
        add(&mut lineage, &[(22, 0), (0, 12)], false);
        add(&mut lineage, &[(12, 0)], false);
        assert_eq!(lineage.deleted, BTreeMap::from([((FILE, 0, 11), Fate::Deleted)]));
        assert_eq!(lineage.fate, Fate::Kept);
        assert_eq!(add(&mut lineage, &[(23, 24)], false), [(FILE, 0, 12)]);

        let (mut undo, table) = commit(&[(0, 30)]);
        undo.undo_marker = Some(String::new());
        lineage.observe(&undo, &table, false);
        assert_eq!(lineage.deleted[&(FILE, 0, 11)], Fate::Unknown);
    }

    #[test]
    fn a_row_that_may_have_another_key_is_followed_to_its_last_version() {
        let mut lineage = Lineage::default();
        add(&mut lineage, &[(1, 11), (2, 12), (3, 13), (4, 14)], true);
        let updates = [
            (11, 21, true),
            (21, 31, false),
            (12, 22, false),
            (13, 23, true),
            (14, 24, true),
        ];
        for (xid, (old, new, may_change_key)) in (100..).zip(updates) {
            let (mut other, table) = commit(&[(old, new)]);
            let written = other.written.entry(FILE).or_default();
            written.updates.push((0, Update { xid, may_change_key }));
            lineage.observe(&other, &table, false);
        }
        add(&mut lineage, &[(23, 0)], false);
        // The incident reuses the place of an origin.
        add(&mut lineage, &[(5, 14)], true);
        let expected = BTreeMap::from([((FILE, 0, 11), ((FILE, 0, 31), 101))]);
        assert_eq!(lineage.rekeyed(), expected);
    }

    #[test]
    fn without_the_versions_only_a_removal_before_an_insertion_raises_doubt() {
        for (is_truncated, expected) in [(false, Fate::Unknown), (true, Fate::Deleted)] {
            let mut lineage = Lineage::default();
            add(&mut lineage, &[(1, 11)], true);
            let (rewrite, mut table) = commit(&[]);
            table.has_new_file = true;
            table.is_truncated = is_truncated;
            lineage.observe(&rewrite, &table, false);
            add(&mut lineage, &[(1, 0)], false);
            assert_eq!(lineage.fate, Fate::Kept);
            add(&mut lineage, &[(0, 2)], false);
            assert_eq!(lineage.fate, expected);
        }
    }
}
