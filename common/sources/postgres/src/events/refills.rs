//! Finds the tables whose rows were added after an incident, and then updated together.
//!
//! Such an update may have converted a column. If the incident emptied the table, no earlier row can show that.

use super::commit::{Commit, TableChange, is_nearly_all};
use std::collections::{BTreeMap, BTreeSet};

/// The tables of a selection, by their qualified names.
#[derive(Debug, Default)]
pub(super) struct Refills(BTreeMap<Vec<u8>, Refill>);

#[derive(Debug, Default)]
struct Refill {
    /// The number of rows that the selected transactions deleted.
    lost: u64,
    /// The number of rows that the table has if they emptied it.
    rows: u64,
    is_updated: bool,
}

impl Refills {
    /// Follows a commit in the database of the selection.
    pub(super) fn observe(&mut self, commit: &Commit, is_selected: bool) {
        for (name, table) in &commit.tables {
            if is_selected {
                self.0.entry(name.clone()).or_default().lost += table.rows.deleted;
            }
            if let Some(refill) = self.0.get_mut(name) {
                let is_later_work = !is_selected && commit.undo_marker.is_none();
                refill.is_updated |= is_later_work && refill.is_covered_by(table);
                refill.count(table);
            }
        }
    }

    pub(super) fn into_updated(self) -> BTreeSet<Vec<u8>> {
        let updated = self.0.into_iter().filter(|(_, refill)| refill.is_updated);
        updated.map(|(name, _)| name).collect()
    }
}

impl Refill {
    /// Whether a transaction updated nearly all new rows, and the table has few others.
    fn is_covered_by(&self, table: &TableChange) -> bool {
        // An application often updates the rows that it has just inserted.
        let updated = table.rows.updated.saturating_sub(table.rows.added());
        // The estimated size may still include the lost rows.
        is_nearly_all(updated, self.rows) && updated + self.lost >= table.size / 2
    }

    fn count(&mut self, table: &TableChange) {
        if table.is_truncated || table.is_dropped {
            self.rows = 0;
        }
        self.rows = (self.rows + table.rows.added()).saturating_sub(table.rows.deleted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::wal::{Lsn, Mark};

    fn commit(deleted: u64, inserted: u64, updated: u64) -> Commit {
        let mark = Mark {
            lsn: Lsn(1),
            check: 0,
        };
        let mut commit = Commit::new(mark, 1, 0);
        let table = commit.tables.entry(b"public.t".to_vec()).or_default();
        table.size = 3000;
        table.rows.deleted = deleted;
        table.rows.inserted = inserted;
        table.rows.updated = updated;
        commit
    }

    /// Whether a table with an estimate of 3,000 rows is reported, if it loses some, gets new ones, and then has `later`.
    fn is_reported(lost: u64, added: u64, later: &Commit) -> bool {
        let mut refills = Refills::default();
        refills.observe(&commit(lost, 0, 0), true);
        refills.observe(&commit(0, added, 0), false);
        refills.observe(later, false);
        !refills.into_updated().is_empty()
    }

    #[test]
    fn an_update_of_all_new_rows_is_reported() {
        assert!(is_reported(3000, 5, &commit(0, 0, 5)));
        assert!(is_reported(3000, 100, &commit(0, 0, 90)));
    }

    #[test]
    fn ordinary_updates_are_not_reported() {
        assert!(!is_reported(3000, 1, &commit(0, 0, 1)));
        assert!(!is_reported(3000, 100, &commit(0, 0, 50)));
        assert!(!is_reported(3000, 20, &commit(0, 20, 20)));
        assert!(!is_reported(100, 20, &commit(0, 0, 20)));
    }

    #[test]
    fn an_undo_is_not_reported() {
        let mut undo = commit(0, 0, 20);
        undo.undo_marker = Some(String::new());
        assert!(!is_reported(3000, 20, &undo));
    }
}
