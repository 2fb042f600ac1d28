//! Decides which copies the stream needs, when to take them, and which periods are not recoverable without them.
//!
//! Time is counted in vouches, because a copy can start only directly after one.

use super::{
    Cut,
    note::{ChangedTable, CopyOrder, SkipReason, TableName},
    schema::{Schema, Table},
};
use holdfast_core::UnixMillis;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of simultaneous copies of rows. Each uses two connections, as does a copy of the definitions.
const ROW_COPIES_MAX: usize = 2;
/// Maximum number of tables in one copy of rows.
const TABLES_PER_COPY: usize = 1000;
/// After consecutive failures, the pause doubles up to this many vouches.
const PAUSE_MAX: u64 = 64;
/// After this many consecutive failures, the range ends, so that a whole dump replaces the missing copies.
const FAILURES_MAX: u32 = 10;
/// The vouches between two copies of tables with skipped changes: about an hour.
const STALE_PAUSE: u64 = 360;
/// The vouches for which a table with skipped changes may wait for its running copy: about a minute.
const STALE_PATIENCE: u64 = 6;
/// A table without a key waits for the next dump, unless it is smaller than this or than this fraction of the database.
const SMALL_BYTES: u64 = 1 << 20;
const SMALL_FRACTION: u64 = 50;
/// Maximum number of periods that wait for copies. A further one extends the last.
const GAPS_MAX: usize = 100;

/// A period that is not recoverable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last recoverable time before it.
    pub from: UnixMillis,
    /// The first one after it, provided that no copy is missing.
    pub to: UnixMillis,
    /// Its cause.
    pub reason: String,
    needs_definitions: bool,
    tables: BTreeSet<TableName>,
}

impl Gap {
    fn is_closed(&self) -> bool {
        !self.needs_definitions && self.tables.is_empty()
    }
}

/// A table whose changes cannot be replayed since it was last dumped or copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stale {
    table: TableName,
    reason: SkipReason,
    /// The commit of the last skipped change.
    lsn: u64,
    /// The number of vouches before the first skipped change.
    #[serde(skip)]
    since: u64,
}

impl Stale {
    fn describe(&self) -> String {
        format!(
            "recent changes to one table are not recoverable until it is dumped again: {}",
            self.reason.describe(&self.table)
        )
    }
}

/// What the stream lacks. It is saved with the schema.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    gaps: Vec<Gap>,
    stale: BTreeMap<String, Stale>,
    /// The copies that are being taken, without the parts that have changed again since.
    #[serde(skip)]
    running: Vec<CopyOrder>,
    #[serde(skip)]
    vouches: u64,
    /// For rows and for definitions: the consecutive failures, and the vouch from which the next copy may start.
    #[serde(skip)]
    retries: [(u32, u64); 2],
    #[serde(skip)]
    stale_due: u64,
    /// Half the size of the last copy of rows that failed. One busy table must not make all others start again.
    #[serde(skip)]
    batch_len: Option<usize>,
}

impl Backlog {
    /// The periods that have not been taken by [`Self::take_closed`].
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Removes the periods that lack no copy.
    pub fn take_closed(&mut self) -> Vec<Gap> {
        self.gaps.extract_if(.., |gap| gap.is_closed()).collect()
    }

    /// What later times need before they are recoverable; `None` if nothing is missing.
    pub fn missing(&self) -> Option<String> {
        let tables = BTreeSet::from_iter(self.gaps.iter().flat_map(|gap| &gap.tables));
        match (tables.first(), tables.len()) {
            (Some(first), 1) => Some(format!("table {}", first.quoted)),
            (Some(first), count) => Some(format!("{count} tables, such as {}", first.quoted)),
            (None, _) => self.needs_definitions().then(|| "the definitions".into()),
        }
    }

    /// Describes each table whose recent changes cannot be restored, and that no copy is about to make current.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.stale
            .values()
            .filter(|stale| self.is_lasting(stale))
            .map(Stale::describe)
    }

    /// Describes the other tables whose recent changes cannot be restored.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.stale
            .values()
            .filter(|stale| !self.is_lasting(stale))
            .map(Stale::describe)
    }

    /// Takes note of a base that contains every commit up to `lsn`.
    pub fn note_base(&mut self, lsn: u64) {
        self.stale.retain(|_, stale| stale.lsn > lsn);
    }

    /// Whether it must be saved again. The positions of skipped changes are not worth that.
    pub fn differs_from(&self, saved: &Self) -> bool {
        self.gaps != saved.gaps || !self.stale.keys().eq(saved.stale.keys())
    }

    pub(super) fn is_stale(&self, table: &Table) -> bool {
        self.stale.contains_key(&table.key)
    }

    pub(super) fn is_stuck(&self) -> bool {
        !self.gaps.is_empty() && self.retries.iter().any(|(failures, _)| *failures >= FAILURES_MAX)
    }

    pub(super) fn running_ids(&self) -> Vec<u64> {
        self.running.iter().map(|copy| copy.id).collect()
    }

    pub(super) fn note_skip(&mut self, table: &TableName, reason: SkipReason, lsn: u64) {
        let earlier = self.stale.get(&table.key).map(|stale| stale.reason);
        // The other reasons always lead to a copy.
        let reason = earlier.filter(|_| reason == SkipReason::NoKey).unwrap_or(reason);
        let since = self
            .stale
            .get(&table.key)
            .map_or(self.vouches, |stale| stale.since);
        let table = table.clone();
        self.stale.insert(
            table.key.clone(),
            Stale {
                table,
                reason,
                lsn,
                since,
            },
        );
    }

    /// Takes note of a change between the times `from` and `to`.
    pub(super) fn note_change(
        &mut self,
        period: [UnixMillis; 2],
        reason: String,
        has_definitions: bool,
        tables: &[ChangedTable],
    ) {
        let changed = BTreeSet::from_iter(tables.iter().map(|changed| &changed.table));
        let needed = tables.iter().filter(|changed| changed.needs_copy);
        let needed = BTreeSet::from_iter(needed.map(|changed| changed.table.clone()));
        for copy in &mut self.running {
            copy.tables.retain(|table| !changed.contains(table));
            copy.fingerprint.take_if(|_| has_definitions);
        }
        self.stale.retain(|_, stale| !changed.contains(&stale.table));
        let ([from, to], is_first) = (period, self.gaps.is_empty());
        for gap in self
            .gaps
            .iter_mut()
            .filter(|gap| gap.tables.iter().any(|table| changed.contains(table)))
        {
            gap.tables
                .retain(|table| !changed.contains(table) || needed.contains(table));
            gap.to = gap.to.max(to);
        }
        if self.gaps.len() < GAPS_MAX {
            self.gaps.push(Gap {
                from,
                reason,
                ..Gap::default()
            });
        }
        if let Some(gap) = self.gaps.last_mut() {
            gap.to = gap.to.max(to);
            gap.needs_definitions |= has_definitions;
            gap.tables.extend(needed);
        }
        self.retries[usize::from(true)] = (0, 0);
        if is_first {
            (self.retries[usize::from(false)], self.batch_len) = ((0, 0), None);
        }
    }

    /// Counts a vouch, and returns the copies to start after it. Their IDs are its `lsn`, made even for rows and odd for
    /// definitions.
    pub(super) fn start_copies(&mut self, schema: &Schema, lsn: u64) -> Vec<CopyOrder> {
        self.vouches += 1;
        let mut wanted = BTreeSet::from_iter(self.gaps.iter().flat_map(|gap| &gap.tables));
        let is_stale_due = self.vouches >= self.stale_due && !self.stale.is_empty();
        if is_stale_due {
            wanted.extend(self.stale_tables_to_copy(schema));
        }
        for table in self.running.iter().flat_map(|copy| &copy.tables) {
            wanted.remove(table);
        }
        let configuration = schema
            .tables
            .iter()
            .filter(|table| table.is_configuration && table.is_streamed());
        let configuration = Vec::from_iter(configuration.map(|table| table.name()));
        let (with_definitions, tables): (Vec<&TableName>, Vec<_>) = wanted
            .into_iter()
            .partition(|table| configuration.contains(table));
        let [may_copy_rows, may_copy_definitions] = self.retries.map(|(_, due)| self.vouches >= due);
        let row_copies = self.running.iter().filter(|copy| copy.id % 2 == 0).count();
        let mut orders = Vec::new();
        if may_copy_rows && !tables.is_empty() && row_copies < ROW_COPIES_MAX {
            let tables = tables
                .into_iter()
                .take(self.batch_len.unwrap_or(TABLES_PER_COPY))
                .cloned()
                .collect();
            orders.push(CopyOrder {
                id: lsn & !1,
                fingerprint: None,
                tables,
            });
        }
        if may_copy_definitions
            && (self.needs_definitions() || !with_definitions.is_empty())
            && row_copies == self.running.len()
        {
            let fingerprint = Some(schema.fingerprint.clone());
            orders.push(CopyOrder {
                id: lsn | 1,
                fingerprint,
                tables: configuration,
            });
        }
        if (orders.iter().flat_map(|order| &order.tables)).any(|table| self.stale.contains_key(&table.key)) {
            self.stale_due = self.vouches + STALE_PAUSE;
        }
        self.running.extend(orders.clone());
        orders
    }

    /// Takes note that a copy has ended. `cut` is `None` if it has failed.
    pub(super) fn end_copy(&mut self, id: u64, cut: Option<&Cut>) {
        let Some(copy) = self.running.extract_if(.., |copy| copy.id == id).next() else {
            return;
        };
        let (failures, due) = &mut self.retries[usize::from(id % 2 == 1)];
        let Some(cut) = cut else {
            *due = self.vouches + PAUSE_MAX.min(2_u64.saturating_pow(*failures));
            *failures = failures.saturating_add(1);
            if id.is_multiple_of(2) {
                self.batch_len = Some((copy.tables.len() / 2).max(1));
            }
            return;
        };
        *failures = 0;
        let time = u64::try_from(cut.time_us / 1000).unwrap_or(0) + 1;
        for gap in &mut self.gaps {
            let had_definitions = copy.fingerprint.is_some() && std::mem::take(&mut gap.needs_definitions);
            let had_tables = copy
                .tables
                .iter()
                .filter(|table| gap.tables.remove(table))
                .count()
                > 0;
            if had_definitions || had_tables {
                gap.to = gap.to.max(time);
            }
        }
        self.stale
            .retain(|_, stale| !copy.tables.contains(&stale.table) || stale.lsn > copy.id);
    }

    /// Whether the table's copy did not start at the next vouch, has not helped, or takes too long.
    fn is_lasting(&self, stale: &Stale) -> bool {
        let waited = self.vouches.saturating_sub(stale.since);
        let is_being_copied = self.running.iter().any(|copy| copy.tables.contains(&stale.table));
        waited > if is_being_copied { STALE_PATIENCE } else { 0 }
    }

    fn needs_definitions(&self) -> bool {
        self.gaps.iter().any(|gap| gap.needs_definitions)
    }

    fn stale_tables_to_copy(&self, schema: &Schema) -> impl Iterator<Item = &TableName> {
        let sizes = BTreeMap::from_iter(schema.tables.iter().map(|table| (&table.key, table.bytes)));
        let small = SMALL_BYTES.max(sizes.values().sum::<u64>() / SMALL_FRACTION);
        let is_due =
            |stale: &&Stale| stale.reason != SkipReason::NoKey || sizes.get(&stale.table.key) <= Some(&small);
        Vec::from_iter(self.stale.values().filter(is_due).map(|stale| &stale.table)).into_iter()
    }
}

#[cfg(test)]
mod tests;
