//! Passes the transactions of a logical stream through the grouping and the selection of those in WAL.
//!
//! A stream has no row versions. The value of a row's first column takes their place, because that is usually the key by
//! which a loop or a batch job moves through a table.

use super::{
    accident::{Damage, DamageKind, Summary},
    burst::Lookahead,
    commit::{Commit, TableChange},
    group::Groups,
    incident::Unresolved,
    selection::Selection,
    steps::Steps,
    tracker::{Selected, Tracker},
};
use holdfast_core::UnixMillis;
use holdfast_job::{
    undo::Operation,
    wal::{Mark, TimelineId},
};
use std::{collections::BTreeMap, ops::RangeInclusive};

/// The number of consecutive integer keys that count as one block.
const KEYS_PER_BLOCK: u64 = 256;
/// Stands for the unknown transaction of a schema change.
const NO_XID: u32 = 0;

/// What a transaction of a logical stream did to one table.
pub struct LogicalTable {
    change: TableChange,
    /// The approximate number of rows after the changes so far.
    pub size: Option<u64>,
}

impl LogicalTable {
    /// A table of this size, whose foreign keys reference these tables.
    pub fn new(size: Option<u64>, references: &[String]) -> Self {
        let change = TableChange {
            size: size.unwrap_or(0),
            references: references.iter().map(|name| name.as_bytes().to_vec()).collect(),
            ..TableChange::default()
        };
        Self { change, size }
    }

    /// Counts the change at a position of the stream. `key` is the value of the row's first column.
    pub fn add(&mut self, operation: Operation, position: u64, key: &[u8]) {
        let rows = &mut self.change.rows;
        let at = (position, place_of_key(key));
        match operation {
            Operation::Insert => {
                rows.inserted += 1;
                self.size = self.size.map(|size| size.saturating_add(1));
            }
            Operation::Update => {
                rows.updated += 1;
                rows.updates.get_or_insert([at; 2])[1] = at;
                rows.last_version = Some(at);
            }
            Operation::Delete => {
                rows.deleted += 1;
                rows.deletions.get_or_insert([at; 2])[1] = at;
                self.size = self.size.map(|size| size.saturating_sub(1));
            }
            Operation::Truncate => {
                self.change.is_truncated = true;
                self.size = Some(0);
            }
            Operation::SchemaChange => self.change.is_altered = true,
        }
    }
}

/// The block and the line that stand for the value of a row's first column. They have the order of the values.
pub fn place_of_key(key: &[u8]) -> (u32, u16) {
    if let Some(number) = str::from_utf8(key).ok().and_then(|text| text.parse::<u64>().ok()) {
        return (
            (number / KEYS_PER_BLOCK) as u32,
            (number % KEYS_PER_BLOCK) as u16 + 1,
        );
    }
    let [a, b, c, d, e, f]: [u8; 6] = std::array::from_fn(|index| key.get(index).copied().unwrap_or(0));
    (u32::from_be_bytes([a, b, c, d]), u16::from_be_bytes([e, f]))
}

/// A transaction of a logical stream.
#[derive(Default)]
pub struct LogicalTransaction {
    /// Its ID.
    pub xid: u32,
    /// By `SCHEMA.TABLE` in SQL syntax.
    pub tables: BTreeMap<Vec<u8>, LogicalTable>,
    /// The dropped tables and columns.
    pub drops: Vec<Damage>,
    /// Whether it is an undo.
    pub is_undo: bool,
}

/// Finds the incidents in a logical stream, or the transactions of a selection.
#[derive(Default)]
pub struct LogicalScan {
    threshold: Option<u64>,
    exhaustive: Option<RangeInclusive<UnixMillis>>,
    lookahead: Lookahead,
    groups: Groups,
    tracker: Option<Tracker>,
    summaries: Vec<Summary>,
    last_commit_at: UnixMillis,
}

impl LogicalScan {
    /// Lists the incidents, and every transaction in the period `exhaustive`.
    pub fn listing(threshold: Option<u64>, exhaustive: Option<RangeInclusive<UnixMillis>>) -> Self {
        Self {
            threshold,
            exhaustive,
            ..Self::default()
        }
    }

    /// Collects a selection, and lists nothing.
    pub fn selecting(selection: Selection) -> Self {
        let steps = Steps::by_row(&selection.skipped_tables);
        Self {
            tracker: Some(Tracker::new(selection, steps)),
            ..Self::default()
        }
    }

    /// Adds the transaction that committed at this mark and time.
    pub fn push(&mut self, mark: Mark, at: UnixMillis, transaction: LogicalTransaction) {
        let mut commit = Commit::new(mark, transaction.xid, at);
        commit.undo_marker = transaction.is_undo.then(String::new);
        commit.drops_objects = !transaction.drops.is_empty();
        commit.lost = transaction.drops;
        for (name, LogicalTable { change, .. }) in transaction.tables {
            commit.lost.extend(change.is_truncated.then(|| Damage {
                kind: DamageKind::Truncate,
                name: name.clone(),
                rows: (change.size > 0).then_some(change.size),
                bytes: None,
            }));
            commit.tables.insert(name, change);
        }
        commit.writes_catalog = !commit.lost.is_empty();
        commit.schema_change = commit.writes_catalog.then(Vec::new);
        self.last_commit_at = self.last_commit_at.max(at);
        self.lookahead.push(commit);
        self.report_waiting(false);
    }

    /// Notes that a definition changed shortly before, which ends a script.
    pub fn push_schema_change(&mut self, mark: Mark) {
        let mut commit = Commit::new(mark, NO_XID, self.last_commit_at);
        commit.schema_change = Some(Vec::new());
        self.lookahead.push(commit);
    }

    /// Ends the open incidents. Call this after the last transaction.
    pub fn finish(&mut self) {
        self.report_waiting(true);
        self.groups.close(|_| true);
        self.report_groups();
    }

    /// Returns the transactions and incidents since the last call.
    pub fn take_summaries(&mut self) -> Vec<Summary> {
        std::mem::take(&mut self.summaries)
    }

    /// Returns the selected transactions. Their steps and their cluster have no meaning.
    pub fn into_selected(mut self) -> Result<Selected, Unresolved> {
        self.finish();
        self.tracker
            .ok_or(Unresolved::NotFound)?
            .finish(TimelineId::FIRST, 0)
    }

    fn report_waiting(&mut self, is_final: bool) {
        while let Some((commit, shape)) = self.lookahead.pop(is_final) {
            // A drop is stored at the end of its window, so its neighbours in the stream are unrelated.
            let group = if commit.drops_objects {
                None
            } else {
                self.groups.add(&commit, shape.as_ref())
            };
            self.report_groups();
            if commit.xid == NO_XID {
                continue;
            }
            if let Some(tracker) = &mut self.tracker {
                tracker.observe(&commit, group);
                continue;
            }
            let mut damage = commit.damage(self.threshold);
            if commit.undo_marker.is_some() {
                damage.clear();
            }
            let is_wanted = self
                .exhaustive
                .as_ref()
                .is_some_and(|period| period.contains(&commit.at));
            let mut lesser = if is_wanted || !damage.is_empty() {
                commit.lesser(&damage)
            } else {
                Vec::new()
            };
            lesser.retain(|change| change.kind != DamageKind::SchemaChange);
            if !damage.is_empty() || !lesser.is_empty() {
                self.summaries.push(Summary {
                    stop: commit.mark,
                    xid: commit.xid,
                    at: commit.at,
                    ended_at: commit.at,
                    transactions: 1,
                    incident: group.unwrap_or(commit.mark),
                    damage,
                    lesser,
                });
            }
        }
    }

    fn report_groups(&mut self) {
        for group in self.groups.take_closed() {
            match &mut self.tracker {
                Some(tracker) => tracker.close(&group),
                None => self.summaries.extend(group.summary(self.threshold)),
            }
        }
    }
}
