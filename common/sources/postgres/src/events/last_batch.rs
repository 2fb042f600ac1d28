//! Collects the smaller transactions that follow a series of batches.
//!
//! The scan recognises a short last batch by the places of its rows, which fails if they were moved before the backup. Only
//! their keys then distinguish it from the application's work, and the undo reads those from its scratch server.

use super::{
    burst::PAUSE_MAX_MS,
    commit::{Commit, FEW_ROWS},
    versions::Version,
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::Mark;
use std::collections::{BTreeMap, BTreeSet};

/// Another batch may follow within this many average pauses, and always within [`WAIT_MIN_MS`].
const PAUSES_MAX: u64 = 10;
const WAIT_MIN_MS: u64 = 1000;
/// Maximum number of entries in [`LastBatch::followers`].
const FOLLOWERS_MAX: usize = 100_000;

/// The end of a series of batches. Each row is given by its version before the series.
#[derive(Debug, Clone, Default)]
pub struct LastBatch {
    /// The rows that the last selected transaction changed.
    pub rows: BTreeSet<Version>,
    /// The rows that smaller transactions with the same operation changed shortly afterwards, each with the first of those.
    pub followers: BTreeMap<Version, Mark>,
}

#[derive(Debug, Default)]
pub(super) struct Batches {
    last: LastBatch,
    is_deletion: bool,
    began_at: Option<UnixMillis>,
    pauses: u64,
    /// The time until which another batch may follow.
    deadline: UnixMillis,
}

impl Batches {
    /// Adds a selected transaction, which changed these rows.
    pub(super) fn add_selected(&mut self, commit: &Commit, rows: Vec<Version>) {
        self.last = LastBatch::default();
        let Some(began_at) = self.began_at else {
            self.began_at = Some(commit.at);
            return;
        };
        self.pauses += 1;
        if rows.len() as u64 >= FEW_ROWS && commit.schema_change.is_none() {
            let pace = commit.at.abs_diff(began_at) / self.pauses;
            self.deadline = commit.at + (pace * PAUSES_MAX).clamp(WAIT_MIN_MS, PAUSE_MAX_MS);
            self.is_deletion = is_deletion(commit);
            self.last.rows.extend(rows);
        }
    }

    /// Adds a transaction about which the user has not decided.
    pub(super) fn add_other(&mut self, commit: &Commit, rows: Vec<Version>) {
        if rows.len() < self.last.rows.len()
            && commit.at <= self.deadline
            && commit.schema_change.is_none()
            && commit.undo_marker.is_none()
            && is_deletion(commit) == self.is_deletion
            && self.last.followers.len() < FOLLOWERS_MAX
        {
            for row in rows {
                self.last.followers.entry(row).or_insert(commit.mark);
            }
        }
    }

    pub(super) fn finish(self) -> Option<LastBatch> {
        (!self.last.followers.is_empty()).then_some(self.last)
    }
}

fn is_deletion(commit: &Commit) -> bool {
    commit.tables.values().any(|table| table.rows.deleted > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::wal::Lsn;

    #[test]
    fn only_a_prompt_transaction_with_the_same_operation_may_be_the_last_batch() {
        let commit = |at: u64, deleted: u64| {
            let mark = Mark {
                lsn: Lsn(at),
                check: 0,
            };
            let mut commit = Commit::new(mark, 1, at);
            commit.tables.entry(b"t".to_vec()).or_default().rows.deleted = deleted;
            commit
        };
        let mut batches = Batches::default();
        for block in 0..2_u32 {
            let rows = Vec::from_iter((1..=10).map(|line| (7, block, line)));
            batches.add_selected(&commit(block.into(), 0), rows);
        }
        batches.add_other(&commit(2, 1), vec![(7, 9, 1)]);
        batches.add_other(&commit(3, 0), vec![(7, 9, 2)]);
        batches.add_other(&commit(5000, 0), vec![(7, 9, 3)]);
        let last = batches.finish().unwrap();
        assert_eq!(last.rows.first(), Some(&(7, 1, 1)));
        assert_eq!(Vec::from_iter(last.followers.into_keys()), [(7, 9, 2)]);
    }
}
