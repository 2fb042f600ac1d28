//! Recognises that the rows which were added to a table after an incident were then updated together.
//!
//! Such an update may have converted a column. If the incident emptied the table, no earlier row can show that.

use super::commit::{Commit, FEW_ROWS, TableChange, is_nearly_all};

/// An update of one row is the application's usual work, even if the table has no other.
const ROWS_MIN: u64 = 2;

/// The rows of one table.
#[derive(Debug, Default)]
pub(super) struct Refill {
    /// The number of rows that the selected transactions deleted.
    lost: u64,
    /// Whether they may have emptied the table. Its size is only an estimate.
    pub(super) is_emptied: bool,
    /// The number of rows that the table has if they did.
    rows: u64,
    /// The number of insertions, and that of the updates in batches.
    added: u64,
    batched: u64,
    pub(super) is_updated: bool,
}

/// The updates of an emptied table by one group of transactions.
#[derive(Debug)]
pub(super) struct Sweep {
    /// The values of [`Refill`] before the first one.
    rows: u64,
    added: u64,
    updated: u64,
    /// Whether they are enough for nearly all of those rows, and not the updates of ever new ones.
    pub(super) is_complete: bool,
}

impl Refill {
    /// Follows a transaction that changed the table with this name.
    pub(super) fn observe(&mut self, commit: &Commit, name: &[u8], table: &TableChange, is_selected: bool) {
        if is_selected {
            self.lost += table.rows.deleted;
            self.is_emptied |= table.is_truncated
                || commit.lost.iter().any(|lost| lost.name == name)
                || (table.rows.deleted > 0 && self.lost >= table.size / 2);
        } else if commit.undo_marker.is_none() {
            self.add_updates(table);
        }
        if table.is_truncated || table.is_dropped {
            self.rows = 0;
        }
        self.added += table.rows.added();
        self.rows = (self.rows + table.rows.added()).saturating_sub(table.rows.deleted);
    }

    fn add_updates(&mut self, table: &TableChange) {
        // An application often updates the rows that it has just inserted.
        let updated = table.rows.updated.saturating_sub(table.rows.added());
        // The estimated size may still include the lost rows.
        self.is_updated |= is_nearly_all(updated, self.rows) && updated + self.lost >= table.size / 2;
        let exceptions = self.rows / 10;
        if self.is_emptied && self.rows >= ROWS_MIN && updated >= exceptions.clamp(ROWS_MIN, FEW_ROWS) {
            self.batched += updated;
            self.is_updated |= self.batched >= self.rows - exceptions;
        }
    }
}

impl Sweep {
    pub(super) fn new(refill: &Refill) -> Self {
        Self {
            rows: refill.rows,
            added: refill.added,
            updated: 0,
            is_complete: false,
        }
    }

    pub(super) fn add(&mut self, refill: &Refill, table: &TableChange) {
        self.updated += table.rows.updated;
        let added = refill.added - self.added + table.rows.added();
        self.is_complete = is_nearly_all(self.updated, self.rows) && added < self.updated / 2;
    }
}
