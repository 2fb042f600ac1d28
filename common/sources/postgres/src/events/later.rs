//! Follows the tables of a selection to the end of the scan, also after they are renamed.

use super::{
    commit::Commit,
    lineage::{Fate, Lineage},
    refills::{Refill, Sweep},
    versions::Version,
};
use holdfast_job::wal::Mark;
use std::collections::BTreeMap;

/// Maximum number of rows whose versions are followed, in all tables.
const ROWS_MAX: usize = 1_000_000;

/// What other transactions have done to a table since an incident.
#[derive(Debug, Clone, Default)]
pub struct LaterWork {
    /// Whether they updated nearly all rows that were added since.
    pub is_updated: bool,
    /// Whether the scan has missed some of them.
    pub has_gap: bool,
    /// The last version and its `xmin` of each row that may have another key by now, by its version after the incident.
    pub rekeyed: BTreeMap<Version, (Version, u32)>,
    deleted: BTreeMap<Version, Fate>,
    /// Applies to all rows.
    fate: Fate,
}

impl LaterWork {
    /// Whether the fate of every row is [`Fate::Kept`].
    pub fn keeps_rows(&self) -> bool {
        !self.has_gap && self.deleted.is_empty() && self.fate == Fate::Kept
    }

    /// What has become of the row that had this version after the incident.
    pub fn fate_of(&self, version: Version) -> Fate {
        let least = if self.has_gap { Fate::Unknown } else { Fate::Kept };
        let own = self.deleted.get(&version).copied().unwrap_or_default();
        own.max(self.fate).max(least)
    }

    /// Adds the work on a newer timeline.
    pub fn append(&mut self, mut newer: Self) {
        self.is_updated |= newer.is_updated;
        self.has_gap |= newer.has_gap;
        self.rekeyed.append(&mut newer.rekeyed);
        self.deleted.append(&mut newer.deleted);
        self.fate = self.fate.max(newer.fate);
    }
}

#[derive(Debug, Default)]
pub(super) struct Later {
    /// By the qualified names that they had in the selected transactions.
    tables: BTreeMap<Vec<u8>, (Refill, Lineage)>,
    /// Those names by OID.
    names: BTreeMap<u32, Vec<u8>>,
    /// The updates of emptied tables, by the first commit of their open group.
    sweeps: BTreeMap<Mark, BTreeMap<Vec<u8>, Sweep>>,
    /// The number of rows in all lineages.
    rows: usize,
    has_lost_names: bool,
}

impl Later {
    /// Follows a commit in the database of the selection. Returns the origins of the rows that it updated or deleted.
    pub(super) fn observe(
        &mut self,
        commit: &Commit,
        is_selected: bool,
        group: Option<Mark>,
    ) -> Vec<Version> {
        self.has_lost_names |= commit.lacks_names && !self.tables.is_empty();
        let mut changed = Vec::new();
        for (current_name, table) in &commit.tables {
            let name = self.names.get(&table.oid).unwrap_or(current_name).clone();
            if is_selected {
                self.tables.entry(name.clone()).or_default();
            }
            let Some((refill, lineage)) = self.tables.get_mut(&name) else {
                continue;
            };
            if let Some(group) = group.filter(|_| !is_selected && refill.is_emptied) {
                let sweep = self.sweeps.entry(group).or_default().entry(name.clone());
                sweep.or_insert_with(|| Sweep::new(refill)).add(refill, table);
            }
            refill.observe(commit, current_name, table, is_selected);
            // A logical stream has neither OIDs nor row versions.
            if table.oid != 0 {
                self.names.insert(table.oid, name);
                self.rows -= lineage.len();
                changed.extend(lineage.observe(commit, table, is_selected));
                if self.rows + lineage.len() > ROWS_MAX {
                    lineage.forget();
                }
                self.rows += lineage.len();
            }
        }
        changed
    }

    /// Ends the group that starts at a commit. `is_loop` means that it is unlike an application's work.
    pub(super) fn close(&mut self, group: Mark, is_loop: bool) {
        for (name, sweep) in self.sweeps.remove(&group).unwrap_or_default() {
            if let Some((refill, _)) = self.tables.get_mut(&name) {
                refill.is_updated |= is_loop && sweep.is_complete;
            }
        }
    }

    pub(super) fn finish(self) -> BTreeMap<Vec<u8>, LaterWork> {
        let mut tables = BTreeMap::new();
        for (name, (refill, lineage)) in self.tables {
            let work = LaterWork {
                is_updated: refill.is_updated,
                has_gap: self.has_lost_names,
                rekeyed: lineage.rekeyed(),
                deleted: lineage.deleted,
                fate: lineage.fate,
            };
            tables.insert(name, work);
        }
        tables
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::wal::Lsn;

    const MARK: Mark = Mark {
        lsn: Lsn(1),
        check: 0,
    };

    fn commit_in(name: &str, deleted: u64, inserted: u64, updated: u64) -> Commit {
        let mut commit = Commit::new(MARK, 1, 0);
        let table = commit.tables.entry(name.as_bytes().to_vec()).or_default();
        table.oid = 20_000;
        table.size = 3000;
        table.rows.deleted = deleted;
        table.rows.inserted = inserted;
        table.rows.updated = updated;
        commit
    }

    fn commit(deleted: u64, inserted: u64, updated: u64) -> Commit {
        commit_in("public.t", deleted, inserted, updated)
    }

    /// Whether a table with an estimate of 3,000 rows is reported, if it loses some, gets new ones, and then has a group
    /// of `commits`.
    fn is_group_reported(lost: u64, added: u64, commits: &[Commit], is_loop: bool) -> bool {
        let mut later = Later::default();
        later.observe(&commit(lost, 0, 0), true, None);
        later.observe(&commit(0, added, 0), false, None);
        for commit in commits {
            later.observe(commit, false, Some(MARK));
        }
        later.close(MARK, is_loop);
        later.finish()[b"public.t".as_slice()].is_updated
    }

    fn is_reported(lost: u64, added: u64, commit: Commit) -> bool {
        is_group_reported(lost, added, &[commit], false)
    }

    #[test]
    fn an_update_of_all_new_rows_is_reported() {
        assert!(is_reported(3000, 2, commit(0, 0, 2)));
        assert!(is_reported(3000, 5, commit(0, 0, 5)));
        assert!(is_reported(3000, 100, commit(0, 0, 90)));
        assert!(is_reported(3000, 20, commit_in("public.renamed", 0, 0, 20)));
    }

    #[test]
    fn batches_and_loops_over_all_new_rows_are_reported() {
        assert!(is_group_reported(3000, 4, &vec![commit(0, 0, 2); 2], false));
        assert!(is_group_reported(3000, 100, &vec![commit(0, 0, 10); 10], false));
        assert!(is_group_reported(3000, 20, &vec![commit(0, 0, 1); 20], true));
    }

    #[test]
    fn ordinary_updates_are_not_reported() {
        assert!(!is_reported(3000, 1, commit(0, 0, 1)));
        assert!(!is_reported(3000, 100, commit(0, 0, 50)));
        assert!(!is_reported(3000, 20, commit(0, 20, 20)));
        assert!(!is_reported(100, 20, commit(0, 0, 20)));
        assert!(!is_group_reported(3000, 20, &vec![commit(0, 0, 1); 50], false));
        assert!(!is_group_reported(3000, 20, &vec![commit(0, 1, 1); 50], true));
    }

    #[test]
    fn an_undo_is_not_reported() {
        let mut undo = commit(0, 0, 20);
        undo.undo_marker = Some(String::new());
        assert!(!is_reported(3000, 20, undo));
    }
}
