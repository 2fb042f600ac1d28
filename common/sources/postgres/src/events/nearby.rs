//! Finds the transactions near a selection that resemble it, and that it leaves out.

use super::commit::{Commit, FEW_ROWS};
use crate::events::selection::operations_in;
use holdfast_core::UnixMillis;
use holdfast_job::{undo::Operation, wal::Mark};
use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet, VecDeque},
};

/// How long before and after a selected transaction another one is near.
const NEAR_MS: u64 = 60_000;
/// Transactions that recur for this long before a selection are probably the work of the application.
const ROUTINE_MS: u64 = 5000;
/// Maximum number of transactions that are remembered for one operation on one table, and for all of them.
const SERIES_MAX: usize = 100_000;
const REMEMBERED_MAX: usize = 1_000_000;

/// A committed transaction, and its time by the server's clock.
pub type Stamp = (Mark, UnixMillis);
type Key = (Vec<u8>, Operation);

/// Transactions that are not selected, but did the same to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeftOut {
    /// `DATABASE.SCHEMA.TABLE`.
    pub table: Vec<u8>,
    /// What they did to it.
    pub operation: Operation,
    /// The number of rows that this affected.
    pub rows: u64,
    /// Whether they are before, within or after the period of the selection.
    pub side: Ordering,
    /// Whether such transactions were already common before the selection, and continued after it.
    pub is_routine: bool,
    /// In the order of their commits. Never empty.
    pub transactions: Vec<Stamp>,
}

#[derive(Debug, Default)]
pub(super) struct Nearby {
    others: BTreeMap<Key, VecDeque<(Stamp, u64)>>,
    count: usize,
    /// The changes that resemble or complete those of the selection.
    similar: BTreeSet<Key>,
    /// Whether the selection destroyed whole objects, as a script or a migration tool does.
    has_lost_objects: bool,
    database: Vec<u8>,
    /// The first and the last selected transaction.
    pub(super) edges: Option<(Stamp, Stamp)>,
    pub(super) is_incomplete: bool,
}

impl Nearby {
    pub(super) fn add_selected(&mut self, commit: &Commit) {
        let stamp = (commit.mark, commit.at);
        self.edges.get_or_insert((stamp, stamp)).1 = stamp;
        if let Some(database) = commit.schema_change.as_ref().filter(|_| !commit.lost.is_empty()) {
            (self.has_lost_objects, self.database) = (true, [database.as_slice(), b"."].concat());
        }
        let only_inserts = commit
            .tables
            .values()
            .all(|table| table.rows.inserted == table.rows.written());
        for (name, table) in &commit.tables {
            let own = operations_in(table)
                .map(|(operation, _)| operation)
                .filter(|operation| *operation != Operation::Insert || only_inserts);
            let reload = (table.is_truncated || table.is_dropped).then_some(Operation::Insert);
            self.similar
                .extend(own.chain(reload).map(|operation| (name.clone(), operation)));
            self.similar.extend(
                table
                    .references
                    .iter()
                    .map(|parent| (parent.clone(), Operation::Delete)),
            );
        }
    }

    /// `is_between` means that a later transaction is certain to be selected.
    pub(super) fn add_other(&mut self, commit: &Commit, is_between: bool) {
        let is_far = |time: UnixMillis| time.abs_diff(commit.at) > NEAR_MS;
        if commit.undo_marker.is_some() || self.edges.is_some_and(|(_, last)| is_far(last.1) && !is_between) {
            return;
        }
        for (name, table) in &commit.tables {
            for (operation, rows) in operations_in(table) {
                let key = (name.clone(), operation);
                let is_similar = self.similar.contains(&key);
                let series = self.others.entry(key).or_default();
                // Half of the space is reserved for the time from the selection on.
                while self.edges.is_none()
                    && series.front().is_some_and(|(oldest, _)| {
                        is_far(oldest.1) || series.len() >= SERIES_MAX / 2 || self.count >= REMEMBERED_MAX / 2
                    })
                {
                    series.pop_front();
                    self.count -= 1;
                }
                if series.len() < SERIES_MAX && self.count < REMEMBERED_MAX {
                    series.push_back(((commit.mark, commit.at), rows));
                    self.count += 1;
                } else {
                    self.is_incomplete |= is_similar;
                }
            }
        }
    }

    /// Names each transaction once, although a cascade changes several tables. Deletions come first.
    pub(super) fn finish(self) -> Vec<LeftOut> {
        let Some((first, last)) = self.edges else {
            return Vec::new();
        };
        let is_similar = |key: &Key| {
            let is_related = self.has_lost_objects
                && key.0.starts_with(&self.database)
                && matches!(key.1, Operation::Delete | Operation::Truncate);
            is_related || self.similar.contains(key)
        };
        let mut all = Vec::from_iter(self.others.iter().filter(|(key, _)| is_similar(key)));
        all.sort_by_key(|((_, operation), series)| (*operation, Reverse(series.len())));
        let (mut named, mut found) = (BTreeSet::new(), Vec::new());
        for ((table, operation), series) in all {
            let is_routine = series
                .front()
                .zip(series.back())
                .is_some_and(|((oldest, _), (newest, _))| {
                    oldest.1.saturating_add(ROUTINE_MS) < first.1 && newest.0 > last.0
                })
                && series.iter().all(|(_, rows)| (1..FEW_ROWS).contains(rows));
            for side in [Ordering::Less, Ordering::Equal, Ordering::Greater] {
                // The rows that were inserted before a table was emptied are what the undo brings back.
                if side.is_lt() && *operation == Operation::Insert && self.has_lost_objects {
                    continue;
                }
                let is_here = |(mark, at): Stamp| {
                    mark.cmp(&mark.clamp(first.0, last.0)) == side && at.saturating_add(NEAR_MS) >= first.1
                };
                let (transactions, rows): (Vec<Stamp>, Vec<u64>) = series
                    .iter()
                    .copied()
                    .filter(|(stamp, _)| is_here(*stamp) && named.insert(stamp.0))
                    .unzip();
                if !transactions.is_empty() {
                    found.push(LeftOut {
                        table: table.clone(),
                        operation: *operation,
                        rows: rows.iter().sum(),
                        side,
                        is_routine,
                        transactions,
                    });
                }
            }
        }
        found.sort_by_key(|others| others.is_routine);
        found
    }
}
