//! Collects the smaller transactions that follow a series of batches.
//!
//! The scan recognises a short last batch by the places of its rows, which fails if they are scattered or were moved before
//! the backup. A transaction with several rows is then a probable last batch. Only its key distinguishes a single row from
//! the application's work, and the undo reads that from its scratch server.

use super::{
    burst::{PAUSE_MAX_MS, Shape},
    commit::{Commit, FEW_ROWS},
    steps::Steps,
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
    /// The next transaction with the same operation on several rows of the same table, if it is prompt and smaller.
    pub probable: Option<Mark>,
}

#[derive(Debug, Default)]
pub(super) struct Batches {
    last: LastBatch,
    is_deletion: bool,
    /// The shape of the last selected transaction.
    shape: Option<Shape>,
    /// Whether that transaction continues a series, and no other batch has followed it yet.
    awaits_batch: bool,
    /// The number of rows of the latest other transaction that resembled a batch.
    other_rows: Option<u64>,
    /// That number, if the series then continued with a shorter batch. More such transactions are the application's.
    routine_rows: Option<u64>,
    began_at: Option<UnixMillis>,
    pauses: u64,
    /// The time until which another batch may follow.
    deadline: UnixMillis,
}

impl Batches {
    /// Adds a selected transaction, which changed these rows.
    pub(super) fn add_selected(&mut self, commit: &Commit, rows: Vec<Version>, steps: &Steps) {
        self.last = LastBatch::default();
        let shape = Shape::of(commit).filter(|shape| shape.rows >= FEW_ROWS && !steps.skips(&shape.table));
        let pair = shape.as_ref().zip(self.shape.as_ref());
        self.awaits_batch = pair.is_some_and(|(shape, previous)| shape.is_like(previous));
        let is_shorter = pair.is_some_and(|(shape, previous)| shape.rows < previous.rows);
        self.routine_rows = self.other_rows.filter(|_| is_shorter);
        self.shape = shape;
        let Some(began_at) = self.began_at else {
            self.began_at = Some(commit.at);
            return;
        };
        self.pauses += 1;
        let pace = commit.at.abs_diff(began_at) / self.pauses;
        self.deadline = commit.at + (pace * PAUSES_MAX).clamp(WAIT_MIN_MS, PAUSE_MAX_MS);
        if rows.len() as u64 >= FEW_ROWS && commit.schema_change.is_none() {
            self.is_deletion = is_deletion(commit);
            self.last.rows.extend(rows);
        }
    }

    /// Adds a transaction about which the user has not decided.
    pub(super) fn add_other(&mut self, commit: &Commit, rows: Vec<Version>) {
        if self.awaits_batch
            && let Some(last) = &self.shape
            && let Some(next) = Shape::of(commit)
            && next.is_like(last)
            && next.rows > 1
            && self.routine_rows != Some(next.rows)
        {
            self.awaits_batch = false;
            self.other_rows = Some(next.rows);
            self.last.probable = (commit.at <= self.deadline && next.rows < last.rows).then_some(commit.mark);
        }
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
        (self.last.probable.is_some() || !self.last.followers.is_empty()).then_some(self.last)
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
            batches.add_selected(&commit(block.into(), 0), rows, &Steps::default());
        }
        batches.add_other(&commit(2, 1), vec![(7, 9, 1)]);
        batches.add_other(&commit(3, 0), vec![(7, 9, 2)]);
        batches.add_other(&commit(5000, 0), vec![(7, 9, 3)]);
        let last = batches.finish().unwrap();
        assert_eq!(last.rows.first(), Some(&(7, 1, 1)));
        assert_eq!(Vec::from_iter(last.followers.into_keys()), [(7, 9, 2)]);
    }

    fn update(at: u64, table: &str, rows: u64) -> Commit {
        let mark = Mark {
            lsn: Lsn(at),
            check: 0,
        };
        let mut commit = Commit::new(mark, 1, at);
        let name = format!("shop.public.{table}").into_bytes();
        let counts = &mut commit.tables.entry(name).or_default().rows;
        counts.updated = rows;
        counts.updates = Some([(at, (0, 1)); 2]);
        commit
    }

    /// The time of the probable last batch among `others`, after two batches in the table `t`.
    fn probable_among(others: &[Commit], steps: &Steps) -> Option<u64> {
        let mut batches = Batches::default();
        for at in 0..2 {
            batches.add_selected(&update(at, "t", 100), Vec::new(), steps);
        }
        for commit in others {
            batches.add_other(commit, Vec::new());
        }
        Some(batches.finish()?.probable?.lsn.0)
    }

    #[test]
    fn a_prompt_change_of_several_rows_in_the_same_table_is_the_probable_last_batch() {
        let steps = Steps::default();
        let others = [
            update(2, "t", 1),
            update(3, "u", 3),
            update(4, "t", 3),
            update(5, "t", 2),
        ];
        assert_eq!(probable_among(&others, &steps), Some(4));
        assert_eq!(probable_among(&others[..2], &steps), None);
        assert_eq!(probable_among(&others, &Steps::by_row(&["t".to_owned()])), None);
        assert_eq!(probable_among(&[update(5000, "t", 3)], &steps), None);
        assert_eq!(
            probable_among(&[update(2, "t", 5000), update(3, "t", 3)], &steps),
            None
        );
    }

    #[test]
    fn work_that_also_ran_between_the_batches_does_not_continue_a_shorter_batch() {
        for (last_rows, next_rows, is_probable) in [(70, 2, false), (70, 3, true), (100, 2, true)] {
            let steps = Steps::default();
            let mut batches = Batches::default();
            for at in 0..2 {
                batches.add_selected(&update(at, "t", 100), Vec::new(), &steps);
            }
            batches.add_other(&update(2, "t", 2), Vec::new());
            batches.add_selected(&update(3, "t", last_rows), Vec::new(), &steps);
            batches.add_other(&update(4, "t", next_rows), Vec::new());
            assert_eq!(
                batches.finish().is_some(),
                is_probable,
                "{last_rows}, {next_rows}"
            );
        }
    }
}
