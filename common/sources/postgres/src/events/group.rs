//! Proposes incidents: bursts, and the statements of a script.
//!
//! WAL does not identify sessions, so the relation is inferred from what the transactions did and when. An undo reverts
//! every member, so a transaction joins only if an application is unlikely to have made it. The rules use the default
//! limits for mass changes, which makes the result independent of the search.

#[cfg(test)]
mod tests;

use super::{
    accident::{Damage, DamageKind, Summary},
    burst::{Burst, PAUSE_MAX_MS, Shape},
    commit::{self, Commit, FEW_ROWS, TableChange, Tables},
};
use holdfast_core::UnixMillis;
use holdfast_job::{undo::Operation, wal::Mark};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The longest pause between the destructive statements of a script.
const SCRIPT_GAP_MS: u64 = 5000;
/// The longest pause between schema changes of the same table. A tool may restart, or wait for a lock.
const REBUILD_GAP_MS: u64 = 60_000;
/// WAL has only commit times, so a transaction is assumed to have run for a millisecond per this many rows.
const ROWS_PER_MS: u64 = 10;
/// The longest time that a group with damage waits for such a transaction.
const WAIT_MAX_MS: u64 = 3_600_000;
/// Maximum number of open groups. The least recently active one without damage is closed first.
const OPEN_MAX: usize = 64;
/// A group is closed when it has this many tables.
const TABLES_MAX: usize = 100_000;

/// The groups that may still grow.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Groups {
    /// Oldest first.
    open: Vec<Group>,
    closed: Vec<Group>,
}

/// The destructive operation with which a group starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Family {
    Drop,
    Truncate,
    Delete,
    Update,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Group {
    pub(super) first: Mark,
    family: Family,
    database: u32,
    xid: u32,
    began_at: UnixMillis,
    ended_at: UnixMillis,
    pub(super) count: u64,
    tables: Tables,
    lost: Vec<Damage>,
    schema_change: Option<Vec<u8>>,
    /// Whether any single member counts as damage.
    has_damage: bool,
    /// Whether no unrelated schema change or damage has occurred since the last member.
    is_unbroken: bool,
    /// The dropped or truncated tables into which other transactions have inserted since.
    refilled: BTreeSet<Vec<u8>>,
    loaded_files: BTreeSet<u32>,
    burst: Option<Burst>,
}

/// A transaction, with the properties that the rules use.
struct Candidate<'c> {
    commit: &'c Commit,
    family: Option<Family>,
    shape: Option<&'c Shape>,
    has_damage: bool,
    is_mass_delete: bool,
    duration_ms: u64,
}

impl<'c> Candidate<'c> {
    fn of(commit: &'c Commit, shape: Option<&'c Shape>) -> Self {
        let (damage, tables) = (commit.damage(None), &commit.tables);
        let family = if commit.drops_objects {
            Some(Family::Drop)
        } else if tables.values().any(|table| table.is_truncated) {
            // A transaction that replaces the content of a table starts no group.
            let is_reload = tables
                .values()
                .any(|table| table.is_truncated && table.rows.added() > 0);
            (!is_reload).then_some(Family::Truncate)
        } else {
            shape.map(|shape| {
                if shape.operation == Operation::Delete {
                    Family::Delete
                } else {
                    Family::Update
                }
            })
        };
        Self {
            commit,
            family,
            shape,
            has_damage: !damage.is_empty(),
            is_mass_delete: damage.iter().any(|found| found.kind == DamageKind::Delete),
            duration_ms: commit.rows_written() / ROWS_PER_MS,
        }
    }
}

impl Groups {
    /// Assigns a transaction to a group, and returns the group's first commit.
    pub(super) fn add(&mut self, commit: &Commit, shape: Option<&Shape>) -> Option<Mark> {
        let ends_all = commit.undo_marker.is_some() || commit.drops_database;
        self.close(|group| group.has_ended(commit.at) || (ends_all && group.database == commit.database));
        if ends_all {
            return None;
        }
        let candidate = Candidate::of(commit, shape);
        let accepting = self
            .open
            .iter()
            .filter(|group| group.database == commit.database && group.accepts(&candidate));
        // The order of precedence: a script, batches that these rows finish, a burst that has reached these rows, and the
        // most recently active one.
        let rank = |group: &&Group| {
            let burst = group.burst.as_ref()?;
            let is_elsewhere =
                shape.is_none_or(|shape| !burst.is_followed_by(shape) && !burst.is_resumed_by(shape));
            let is_unfinished = shape.is_none_or(|shape| !burst.is_finished_by(shape));
            Some((is_unfinished, is_elsewhere, std::cmp::Reverse(group.ended_at)))
        };
        let mut first = accepting.min_by_key(rank).map(|group| group.first);
        for group in self
            .open
            .iter_mut()
            .filter(|group| group.database == commit.database)
        {
            if first == Some(group.first) {
                group.join(&candidate);
            } else {
                group.observe(&candidate);
            }
        }
        if let (None, Some(family)) = (first, candidate.family) {
            if self.open.len() >= OPEN_MAX {
                let idle = self
                    .open
                    .iter()
                    .min_by_key(|group| (group.has_damage, group.ended_at));
                let idle = idle.map(|group| group.first);
                self.close(|group| Some(group.first) == idle);
            }
            self.open.push(Group::start(family, &candidate));
            first = Some(commit.mark);
        }
        first
    }

    pub(super) fn close(&mut self, is_closed: impl Fn(&Group) -> bool) {
        self.closed
            .extend(self.open.extract_if(.., |group| is_closed(group)));
    }

    pub(super) fn take_closed(&mut self) -> Vec<Group> {
        std::mem::take(&mut self.closed)
    }

    /// Whether a group that had begun at `begun_at` had a member shortly before `now`.
    pub(super) fn is_active(&self, begun_at: UnixMillis, now: UnixMillis) -> bool {
        let mut begun = self.open.iter().filter(|group| {
            group.began_at <= begun_at
                && (group.family != Family::Update || group.has_damage || group.is_unusual())
        });
        begun.any(|group| now.abs_diff(group.ended_at) <= REBUILD_GAP_MS)
    }
}

impl Group {
    /// Whether the members are listed and undone together.
    pub(super) fn is_incident(&self) -> bool {
        let kind = if self.family == Family::Update {
            DamageKind::Update
        } else {
            DamageKind::Delete
        };
        let is_loss = |found: &Damage| self.has_damage || found.kind == kind;
        self.count > 1
            && (self.has_damage || self.is_unusual())
            && commit::damage(&self.lost, &self.tables, None).iter().any(is_loss)
    }

    pub(super) fn is_unusual(&self) -> bool {
        self.burst
            .as_ref()
            .is_some_and(|burst| burst.is_unusual(&self.tables))
    }

    pub(super) fn summary(&self, threshold: Option<u64>) -> Option<Summary> {
        if !self.is_incident() {
            return None;
        }
        let damage = commit::damage(&self.lost, &self.tables, threshold);
        (!damage.is_empty()).then(|| Summary {
            stop: self.first,
            xid: self.xid,
            at: self.began_at,
            ended_at: self.ended_at,
            transactions: self.count,
            incident: self.first,
            lesser: commit::lesser(&self.tables, self.schema_change.as_ref(), &damage),
            damage,
        })
    }

    fn start(family: Family, candidate: &Candidate<'_>) -> Self {
        let commit = candidate.commit;
        let mut group = Self {
            first: commit.mark,
            family,
            database: commit.database,
            xid: commit.xid,
            began_at: commit.at,
            ended_at: commit.at,
            count: 0,
            tables: Tables::new(),
            lost: Vec::new(),
            schema_change: None,
            has_damage: false,
            is_unbroken: true,
            refilled: BTreeSet::new(),
            loaded_files: BTreeSet::new(),
            burst: None,
        };
        group.join(candidate);
        group.burst = candidate.shape.map(Burst::new);
        group.count_insertions(commit);
        group
    }

    fn has_ended(&self, now: UnixMillis) -> bool {
        let wait = match self.family {
            _ if self.has_damage => WAIT_MAX_MS,
            Family::Drop => REBUILD_GAP_MS,
            _ => PAUSE_MAX_MS,
        };
        let is_balanced = self.burst.as_ref().is_some_and(Burst::is_balanced);
        now.abs_diff(self.ended_at) > wait || is_balanced || self.tables.len() > TABLES_MAX
    }

    fn pause_before(&self, candidate: &Candidate<'_>) -> u64 {
        candidate
            .commit
            .at
            .abs_diff(self.ended_at)
            .saturating_sub(candidate.duration_ms)
    }

    fn accepts(&self, candidate: &Candidate<'_>) -> bool {
        let (commit, pause) = (candidate.commit, self.pause_before(candidate));
        if let (Some(burst), Some(shape)) = (&self.burst, candidate.shape)
            && burst.is_continued_by(
                shape,
                pause,
                self.has_damage || candidate.has_damage,
                &self.tables,
            )
        {
            return true;
        }
        // Destroying what others have written since is a new loss.
        if pause > REBUILD_GAP_MS
            || (candidate.has_damage && commit.tables.keys().any(|name| self.refilled.contains(name)))
        {
            return false;
        }
        let is_next_statement = self.is_unbroken && pause <= SCRIPT_GAP_MS;
        match (self.family, candidate.family) {
            (Family::Drop, Some(Family::Drop)) => {
                let is_altered = |name: &Vec<u8>| self.tables.get(name).is_some_and(|table| table.is_altered);
                is_next_statement
                    || commit
                        .tables
                        .iter()
                        .any(|(name, table)| table.is_altered && is_altered(name))
            }
            (Family::Drop, _) => self.is_rebuilt_by(commit),
            (Family::Truncate, Some(Family::Truncate)) if is_next_statement => true,
            (Family::Truncate | Family::Delete, Some(family @ (Family::Truncate | Family::Delete)))
                if self.has_damage && pause <= SCRIPT_GAP_MS =>
            {
                let is_wipe = family == Family::Truncate || candidate.is_mass_delete;
                // A script deletes the children first, and then their parents, which are fewer.
                let is_last_statement = candidate.shape.is_some_and(|shape| shape.rows >= FEW_ROWS)
                    && commit.tables.iter().all(|(name, table)| {
                        table.rows.deleted == 0
                            || self.tables.get(name).is_none_or(|own| own.rows.deleted == 0)
                    });
                ((is_wipe || is_last_statement) && references(&self.tables, &commit.tables))
                    || (is_wipe && references(&commit.tables, &self.tables))
            }
            _ => false,
        }
    }

    /// Whether a transaction recreates dropped tables, changes their definition, or loads a dump into them.
    fn is_rebuilt_by(&self, commit: &Commit) -> bool {
        let is_replaced = |name: &Vec<u8>| {
            self.tables
                .get(name)
                .is_some_and(|table| table.is_dropped || table.is_created)
        };
        let is_allowed = |(name, table): (&Vec<u8>, &TableChange)| {
            let is_copy = table.rows.copied == table.rows.written();
            if table.rows.written() == 0 {
                true
            } else if commit.schema_change.is_none() {
                let is_first = |file: &u32| !self.loaded_files.contains(file);
                is_replaced(name)
                    && is_copy
                    && !table.loaded_files.is_empty()
                    && table.loaded_files.iter().all(is_first)
            } else if table.is_altered {
                is_replaced(name) && table.is_created && is_copy
            } else {
                // A migration tool records each migration in a table of its own.
                is_replaced(name) && table.rows.written() == 1
            }
        };
        let is_foreign = |(name, table): (&Vec<u8>, &TableChange)| {
            table.is_altered && !table.is_created && !is_replaced(name)
        };
        commit.tables.keys().any(is_replaced)
            && commit.tables.iter().all(is_allowed)
            && !commit.tables.iter().any(is_foreign)
    }

    fn join(&mut self, candidate: &Candidate<'_>) {
        let (commit, pause) = (candidate.commit, self.pause_before(candidate));
        self.count += 1;
        self.ended_at = commit.at;
        self.has_damage |= candidate.has_damage;
        self.is_unbroken = true;
        if commit.drops_objects && commit.lost.is_empty() {
            self.schema_change.clone_from(&commit.schema_change);
        }
        for lost in &commit.lost {
            // A table that is dropped twice has not lost its rows twice.
            commit::add_loss(&mut self.lost, lost, u64::max);
        }
        for (name, change) in &commit.tables {
            let table = self.tables.entry(name.clone()).or_default();
            table.rows.add(change.rows);
            table.size = table.size.max(change.size);
            table.is_created |= change.is_created;
            table.is_dropped |= change.is_dropped;
            table.is_truncated |= change.is_truncated;
            table.is_altered |= change.is_altered;
            table.references.extend(change.references.iter().cloned());
            self.loaded_files.extend(&change.loaded_files);
        }
        if let (Some(burst), Some(shape)) = (&mut self.burst, candidate.shape) {
            burst.add(shape, pause);
        }
        self.count_insertions(commit);
    }

    /// Notes a transaction that is not a member.
    fn observe(&mut self, candidate: &Candidate<'_>) {
        let commit = candidate.commit;
        self.is_unbroken &= !candidate.has_damage && commit.schema_change.is_none();
        self.count_insertions(commit);
        if self.lost.is_empty() {
            return;
        }
        for (name, _) in commit.tables.iter().filter(|(_, table)| table.rows.added() > 0) {
            if self
                .tables
                .get(name)
                .is_some_and(|table| table.is_dropped || table.is_truncated)
            {
                self.refilled.insert(name.clone());
            }
        }
    }

    fn count_insertions(&mut self, commit: &Commit) {
        if let Some(burst) = &mut self.burst {
            burst.count_insertions(commit);
        }
    }
}

/// Whether a foreign key leads from one of the `children` to one of the `parents`, and both have lost rows.
fn references(children: &Tables, parents: &Tables) -> bool {
    let has_lost = |table: &TableChange| table.is_truncated || table.rows.deleted >= FEW_ROWS;
    children
        .iter()
        .filter(|(_, table)| has_lost(table))
        .any(|(child, table)| {
            table
                .references
                .iter()
                .any(|parent| parent != child && parents.get(parent).is_some_and(has_lost))
        })
}
