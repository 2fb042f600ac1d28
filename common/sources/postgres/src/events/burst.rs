//! Recognises a *burst*: transactions of the same shape at a steady pace, as a loop or a batch job makes them.

use super::{
    commit::{Commit, FEW_ROWS, LARGE_PART_ROWS, TableChange, Tables, is_large_part},
    versions::Place,
};
use holdfast_job::undo::Operation;
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

/// The longest pause within a burst.
pub(super) const PAUSE_MAX_MS: u64 = 10_000;
/// A size or a pause that differs from the average by this factor has changed.
const CHANGE_FACTOR: u64 = 10;
/// Shorter pauses are no change of pace, between single rows and between batches.
const ROW_JITTER_MS: u64 = 100;
const BATCH_JITTER_MS: u64 = 3000;
/// Averages and medians of pauses vary less.
const PACE_JITTER_MS: u64 = 20;
/// Maximum number of row versions that a burst remembers.
const VERSIONS_MAX: usize = 256;
/// A sweep is recognised with up to this many other updates between two of its own.
const RECENT_MAX: usize = 16;
/// A sweep among other updates has at least one in this many transactions.
const SWEEP_SHARE: u64 = 3;
/// Minimum number of transactions that are an incident although none of them is damage.
const TRANSACTIONS_MIN: u64 = 5;
/// The pace after a transaction is the median of up to this many pauses.
const PAUSES_AHEAD: usize = 5;
/// Maximum number of commits that wait for their successors, and of the rows that they wrote.
const WAITING_MAX: usize = 2048;
const WAITING_ROWS_MAX: u64 = 2_000_000;
/// The origins of at least this many moved rows are remembered, and of at most twice as many.
const MOVES_MAX: usize = 16_384;

/// What a transaction that deletes or updates rows has in common with the other iterations of its loop.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) operation: Operation,
    /// The table through which the loop iterates. The other deletions follow from foreign keys.
    pub(super) table: Vec<u8>,
    /// A hash of the above, of whether it is a batch, and of the other tables that it writes.
    kind: u64,
    pub(super) rows: u64,
    /// Includes the other tables.
    all_rows: u64,
    /// The first and the last row.
    places: [Place; 2],
    /// The places of those rows before recent updates moved them.
    origins: [Place; 2],
    /// The new version of the last updated row.
    version: Option<Place>,
    /// The usual pause between the next transactions of this kind, if there are several.
    next_pace: Option<u64>,
    /// The origins of the first rows of those transactions.
    upcoming: Vec<Place>,
}

impl Shape {
    pub(super) fn of(commit: &Commit) -> Option<Self> {
        if commit.schema_change.is_some() || commit.undo_marker.is_some() {
            return None;
        }
        let tables = &commit.tables;
        let has_lost = |name: &Vec<u8>| tables.get(name).is_some_and(|table| table.rows.deleted > 0);
        let thinned = tables.iter().filter(|(name, _)| has_lost(name));
        let parents = thinned.clone().filter(|(name, table)| {
            !table
                .references
                .iter()
                .any(|parent| parent != *name && has_lost(parent))
        });
        let (name, table) = (parents
            .min_by_key(|(_, table)| (table.rows.deleted, Reverse(table.rows.deletions))))
        .or_else(|| thinned.min_by_key(|(_, table)| table.rows.deletions))
        .or_else(|| tables.iter().max_by_key(|(_, table)| table.rows.updated))?;
        let (operation, [first, last]) = match table.rows.deletions {
            Some(places) => (Operation::Delete, places),
            None => (Operation::Update, table.rows.updates?),
        };
        let rows = rows_of(operation, table);
        // `ON DELETE SET NULL` updates rows in only some iterations.
        let has_own_updates = |other: &TableChange| {
            rows < FEW_ROWS && other.rows.updated > 0 && !other.references.iter().any(has_lost)
        };
        if operation == Operation::Delete && has_own_updates(table) {
            return None;
        }
        let mut hasher = DefaultHasher::new();
        (operation, name, rows < FEW_ROWS).hash(&mut hasher);
        for (name, _) in tables
            .iter()
            .filter(|(_, other)| other.rows.added() > 0 || has_own_updates(other))
        {
            name.hash(&mut hasher);
        }
        let all_rows = tables.values().map(|table| rows_of(operation, table)).sum();
        Some(Self {
            operation,
            table: name.clone(),
            kind: hasher.finish(),
            rows,
            all_rows,
            places: [first.1, last.1],
            origins: [first.1, last.1],
            version: table
                .rows
                .last_version
                .map(|(_, place)| place)
                .filter(|_| operation == Operation::Update),
            next_pace: None,
            upcoming: Vec::new(),
        })
    }

    /// Whether both apply the same operation to the same table.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        (self.operation, &self.table) == (other.operation, &other.table)
    }

    /// The longest pause that continues a pace.
    fn tolerance(&self, pace: u64) -> u64 {
        pace.saturating_mul(CHANGE_FACTOR).max(if self.rows < FEW_ROWS {
            ROW_JITTER_MS
        } else {
            BATCH_JITTER_MS
        })
    }
}

/// Whether `place` is at most `distance` rows after `earlier`, which may be the last of its block.
fn is_after((block, line): Place, earlier: Place, distance: u16) -> bool {
    (block == earlier.0 && line > earlier.1 && line - earlier.1 <= distance)
        || (block == earlier.0.saturating_add(1) && line <= distance)
}

fn rows_of(operation: Operation, table: &TableChange) -> u64 {
    if operation == Operation::Delete {
        table.rows.deleted
    } else {
        table.rows.updated
    }
}

/// The first known place of each row that a small update has moved, by a hash of its table and by its current place.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Moves {
    recent: BTreeMap<(u64, Place), Place>,
    older: BTreeMap<(u64, Place), Place>,
}

impl Moves {
    /// Sets the origins of a transaction's rows, and notes where it moved the last one.
    fn follow(&mut self, shape: &mut Shape) {
        let mut hasher = DefaultHasher::new();
        shape.table.hash(&mut hasher);
        let table = hasher.finish();
        shape.origins = shape.places.map(|place| {
            let key = (table, place);
            let origin = self.recent.get(&key).or_else(|| self.older.get(&key));
            origin.copied().unwrap_or(place)
        });
        // A row of a logical stream keeps its place.
        if let Some(version) = shape.version
            && version != shape.places[1]
            && shape.rows < FEW_ROWS
        {
            if self.recent.len() >= MOVES_MAX {
                self.older = std::mem::take(&mut self.recent);
            }
            self.recent.insert((table, version), shape.origins[1]);
        }
    }
}

/// Delays commits until the pace after each is known.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Lookahead {
    waiting: VecDeque<(Commit, Option<Shape>)>,
    rows: u64,
    moves: Moves,
}

impl Lookahead {
    pub(super) fn push(&mut self, commit: Commit) {
        let mut shape = Shape::of(&commit);
        if let Some(shape) = &mut shape {
            self.moves.follow(shape);
        }
        self.rows += commit.rows_written();
        self.waiting.push_back((commit, shape));
    }

    pub(super) fn oldest(&self) -> Option<&Commit> {
        self.waiting.front().map(|(commit, _)| commit)
    }

    /// Returns the oldest commit if it has waited long enough, or if `is_final` is set.
    pub(super) fn pop(&mut self, is_final: bool) -> Option<(Commit, Option<Shape>)> {
        let waited = self.oldest()?.at.abs_diff(self.waiting.back()?.0.at);
        if !is_final
            && waited <= PAUSES_AHEAD as u64 * PAUSE_MAX_MS
            && self.waiting.len() <= WAITING_MAX
            && self.rows <= WAITING_ROWS_MAX
        {
            return None;
        }
        let (commit, mut shape) = self.waiting.pop_front()?;
        self.rows -= commit.rows_written();
        if let Some(shape) = &mut shape {
            let alike = self
                .waiting
                .iter()
                .filter(|(_, other)| other.as_ref().is_some_and(|other| other.kind == shape.kind));
            let shapes = alike
                .clone()
                .take(PAUSES_AHEAD)
                .filter_map(|(_, next)| next.as_ref());
            let upcoming = shapes.map(|next| next.origins[0]).collect();
            let mut previous = commit.at;
            let mut pauses = Vec::from_iter(
                alike
                    .take(PAUSES_AHEAD)
                    .map(|(next, _)| next.at.abs_diff(std::mem::replace(&mut previous, next.at))),
            );
            let first = pauses.first().copied();
            pauses.sort_unstable();
            shape.upcoming = upcoming;
            // A transaction shortly before a burst does not have the burst's pace.
            shape.next_pace = pauses
                .get(pauses.len() / 2)
                .copied()
                .filter(|pace| pauses.len() > 1 && first <= Some(shape.tolerance(*pace)));
        }
        Some((commit, shape))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Burst {
    last: Shape,
    /// The first row versions that it wrote, and how many of them it updated again.
    versions: BTreeSet<Place>,
    revisits: u64,
    count: u64,
    rows: u64,
    all_rows: u64,
    /// Whether a transaction changed more than a few rows.
    has_batch: bool,
    /// The sum of the pauses, without stalls.
    duration: u64,
    /// The number of transactions that began at or before the row at which their predecessor ended.
    reversals: u64,
    /// The last row and its new version for each of the latest transactions.
    recent: VecDeque<(Place, Option<Place>)>,
    /// The number of transactions that began directly after one of those rows.
    advances: u64,
    /// The row that those transactions have reached, at its place before recent updates moved it.
    head: Option<Place>,
    /// The rows that any transaction has inserted into the table meanwhile.
    inserted: u64,
}

impl Burst {
    pub(super) fn new(first: &Shape) -> Self {
        Self {
            last: first.clone(),
            versions: BTreeSet::from_iter(first.version),
            revisits: 0,
            count: 1,
            rows: first.rows,
            all_rows: first.all_rows,
            has_batch: first.all_rows >= FEW_ROWS,
            duration: 0,
            reversals: 0,
            recent: VecDeque::new(),
            advances: 0,
            head: None,
            inserted: 0,
        }
    }

    /// The average pause; `None` after only one transaction.
    fn pace(&self) -> Option<u64> {
        self.duration.checked_div(self.count - 1)
    }

    /// Whether a transaction is the next iteration. `has_damage` is set if it or an earlier one is an accident by itself.
    pub(super) fn is_continued_by(
        &self,
        next: &Shape,
        pause: u64,
        has_damage: bool,
        tables: &Tables,
    ) -> bool {
        if next.kind != self.last.kind || pause > PAUSE_MAX_MS {
            return self.is_finished_by(next)
                && self.pace().is_some_and(|pace| pause <= next.tolerance(pace));
        }
        let keeps_pace = match (self.pace(), next.next_pace) {
            (None, None) => true,
            (Some(pace), None) | (None, Some(pace)) => pause <= next.tolerance(pace),
            (Some(before), Some(after)) => {
                let limit = |pace: u64| {
                    if next.rows < FEW_ROWS {
                        pace.saturating_mul(CHANGE_FACTOR).max(PACE_JITTER_MS)
                    } else {
                        next.tolerance(pace)
                    }
                };
                // After a stall, the same pace resumes.
                let resumes = after <= 3 * (before + 2) && self.count >= TRANSACTIONS_MIN;
                let is_steady = pause <= next.tolerance(before) && pause.min(after) <= limit(before);
                let pace_max = if self.count < TRANSACTIONS_MIN {
                    next.tolerance(after)
                } else {
                    limit(after)
                };
                // A loop that is already fast may become faster.
                let speeds_up = after < before
                    && before <= ROW_JITTER_MS
                    && pause <= next.tolerance(before)
                    && self.count >= TRANSACTIONS_MIN
                    && self.is_followed_by(next);
                speeds_up || ((is_steady || resumes) && before <= pace_max)
            }
        };
        let usual = self.all_rows / self.count;
        let is_similar = next.all_rows.max(usual) <= next.all_rows.min(usual).saturating_mul(CHANGE_FACTOR);
        let keeps_size = is_similar
            || if next.rows < FEW_ROWS {
                // The cascades of single rows vary without limit.
                !has_damage
                    || self
                        .pace()
                        .or(next.next_pace)
                        .is_some_and(|pace| pace <= ROW_JITTER_MS && self.is_in_order())
            } else {
                // The last batch is smaller, and starts where the previous one ended.
                let end = self.last.places[1];
                let is_near = next.places[0] > end && next.places[0].0 - end.0 <= 1;
                self.count > 1 && next.all_rows < usual && (is_near || self.is_followed_by(next))
            };
        // An update of the same rows may be an attempt to repair them.
        (keeps_pace || self.is_resumed_by(next))
            && keeps_size
            && !(has_damage && self.exceeds_table(next.rows, tables))
    }

    /// Whether a fast loop continues at the row that it had reached, after a stall or the application's transactions.
    pub(super) fn is_resumed_by(&self, next: &Shape) -> bool {
        let is_fast_loop = next.rows < FEW_ROWS
            && self.advances >= TRANSACTIONS_MIN.max(self.count / SWEEP_SHARE)
            && self.pace().is_some_and(|pace| pace <= ROW_JITTER_MS);
        self.head.filter(|_| is_fast_loop).is_some_and(|head| {
            // The application's transactions may come first, and may have moved a row.
            let following = next.upcoming.iter().filter(|place| is_after(**place, head, 3));
            is_after(next.origins[0], head, 1) || following.count() > 1
        })
    }

    /// Whether it moves through the table, and visits each row once.
    fn is_in_order(&self) -> bool {
        self.reversals <= self.count.div_ceil(CHANGE_FACTOR)
            && self.revisits <= self.count.min(VERSIONS_MAX as u64) / CHANGE_FACTOR
    }

    /// Whether many of its updates move through the table, while the application updates other rows between them. The
    /// undo separates the two by their columns.
    fn has_sweep(&self) -> bool {
        self.last.operation == Operation::Update
            && self.advances >= LARGE_PART_ROWS.max(self.count / SWEEP_SHARE)
            && self.revisits <= self.advances / 2
    }

    fn count_advance(&mut self, next: &Shape) {
        let first = next.places[0];
        // The versions of a frequently updated row also follow each other.
        let is_revisit = self.recent.iter().any(|(_, version)| *version == Some(first));
        let is_advance = !is_revisit && self.recent.iter().any(|(last, _)| is_after(first, *last, 1));
        self.advances += u64::from(is_advance);
        if is_advance || self.head.is_some_and(|head| is_after(next.origins[0], head, 1)) {
            self.head = Some(next.origins[1]);
        }
        self.recent.truncate(RECENT_MAX);
        self.recent.push_front((next.places[1], next.version));
    }

    /// Whether a transaction takes the rows that directly follow the last ones, or that did so before they moved.
    pub(super) fn is_followed_by(&self, next: &Shape) -> bool {
        let distance = next.rows.min(FEW_ROWS) as u16;
        let follows =
            |places: [Place; 2], end: Place| places.iter().any(|place| is_after(*place, end, distance));
        next.is_like(&self.last)
            && (follows(next.places, self.last.places[1]) || follows(next.origins, self.last.origins[1]))
    }

    /// Whether a transaction takes the few rows that directly follow a series of batches.
    pub(super) fn is_finished_by(&self, next: &Shape) -> bool {
        self.count > 1 && self.last.rows >= FEW_ROWS && next.rows < FEW_ROWS && self.is_followed_by(next)
    }

    fn exceeds_table(&self, more: u64, tables: &Tables) -> bool {
        let size = self.size(tables);
        self.last.operation == Operation::Update
            && size > 0
            && self.rows + more > size.saturating_add(size / 2)
    }

    fn size(&self, tables: &Tables) -> u64 {
        tables.get(&self.last.table).map_or(0, |table| table.size)
    }

    pub(super) fn add(&mut self, next: &Shape, pause: u64) {
        if next.kind == self.last.kind {
            self.duration += self
                .pace()
                .filter(|pace| pause > next.tolerance(*pace))
                .unwrap_or(pause);
            self.count_advance(next);
            self.reversals += u64::from(next.places[0] <= self.last.places[1]);
            self.revisits += u64::from(self.versions.remove(&next.places[1]));
            self.versions
                .extend(next.version.filter(|_| self.versions.len() < VERSIONS_MAX));
            self.has_batch |= next.all_rows >= FEW_ROWS;
            (self.count, self.rows, self.all_rows) = (
                self.count + 1,
                self.rows + next.rows,
                self.all_rows + next.all_rows,
            );
            self.last.places = next.places;
            self.last.origins = next.origins;
        }
    }

    /// Notes any transaction of the database.
    pub(super) fn count_insertions(&mut self, commit: &Commit) {
        self.inserted += commit
            .tables
            .get(&self.last.table)
            .map_or(0, |table| table.rows.added());
    }

    /// Changes that insertions balance are the normal life of a queue.
    pub(super) fn is_balanced(&self) -> bool {
        self.inserted >= FEW_ROWS && self.inserted >= self.rows / 2
    }

    /// Whether the burst is unlike an application's work, which changes single rows all the time and in no order.
    pub(super) fn is_unusual(&self, tables: &Tables) -> bool {
        let is_sweep = (self.is_in_order() || self.has_sweep()) && !self.exceeds_table(0, tables);
        let is_purge = self.last.operation == Operation::Delete
            && (self.has_batch || is_large_part(self.rows, self.size(tables)));
        let is_most = self.last.rows >= FEW_ROWS && is_large_part(self.rows, self.size(tables));
        (self.count >= TRANSACTIONS_MIN || is_most) && (is_sweep || is_purge)
    }
}
