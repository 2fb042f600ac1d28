//! Divides the changes of an incident into as few steps as possible.
//!
//! Changes to different rows can be applied in any order. Those of other transactions are therefore applied before or
//! after a step, so that the difference between its states is only the incident's work.

use crate::{DumpError, Result};
use std::{
    collections::{BTreeSet, HashSet},
    ops::Range,
};

/// Maximum number of steps. Each reads all rows of the incident's tables twice.
const STEPS_MAX: usize = 100;
/// Maximum number of rows that are remembered for one step.
const ROWS_MAX: usize = 4_000_000;

/// When a change is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Before the step, because the step has not yet changed its rows.
    Before,
    /// In the step, because it belongs to the incident.
    Own,
    /// After the step.
    After,
}

/// The steps of an incident.
#[derive(Debug, Default)]
pub struct Steps {
    /// The offset of each step after the first.
    starts: Vec<u64>,
    /// The offsets of the changes that are applied after their step.
    postponed: BTreeSet<u64>,
    /// The rows that the incident has changed in the last step, and those of that step's postponed changes.
    own_rows: HashSet<u64>,
    postponed_rows: HashSet<u64>,
}

impl Steps {
    /// Adds the next change, with the result of [`Applier::rows_of`](super::Applier::rows_of).
    ///
    /// # Errors
    /// `Unsupported` if the incident needs too many steps.
    pub fn add(&mut self, offset: u64, rows: Vec<u64>, is_selected: bool) -> Result<()> {
        let follows_postponed = rows.iter().any(|row| self.postponed_rows.contains(row));
        if is_selected {
            if follows_postponed || self.own_rows.len() > ROWS_MAX {
                self.starts.push(offset);
                self.own_rows.clear();
                self.postponed_rows.clear();
            }
            self.own_rows.extend(rows);
        } else if follows_postponed || rows.iter().any(|row| self.own_rows.contains(row)) {
            self.postponed.insert(offset);
            self.postponed_rows.extend(rows);
        }
        if self.starts.len() >= STEPS_MAX || self.postponed.len() > ROWS_MAX {
            return Err(DumpError::unsupported(
                "the selection alternates too often with other changes of the same rows; leave a table of counters out \
                 with --skip-table, or undo shorter ranges, the newest first",
            ));
        }
        Ok(())
    }

    /// Divides the offsets of the whole incident.
    pub fn divide(&self, whole: Range<u64>) -> Vec<Range<u64>> {
        let starts = std::iter::once(whole.start).chain(self.starts.iter().copied());
        let ends = self.starts.iter().copied().chain([whole.end]);
        starts.zip(ends).map(|(start, end)| start..end).collect()
    }

    /// When the change at this offset is applied.
    pub fn turn(&self, offset: u64, is_selected: bool) -> Turn {
        if is_selected {
            Turn::Own
        } else if self.postponed.contains(&offset) {
            Turn::After
        } else {
            Turn::Before
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_ends_only_where_the_incident_returns_to_a_row_that_another_transaction_changed() {
        let mut steps = Steps::default();
        let changes = [(1, true), (2, false), (1, false), (2, true), (1, true)];
        for (offset, (row, is_selected)) in (0..).zip(changes) {
            steps.add(offset, vec![row], is_selected).unwrap();
        }
        assert_eq!(steps.divide(0..5), [0..4, 4..5]);
        assert_eq!(
            [1, 2].map(|offset| steps.turn(offset, false)),
            [Turn::Before, Turn::After]
        );
    }
}
