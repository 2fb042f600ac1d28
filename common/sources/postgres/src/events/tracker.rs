//! Collects the transactions of a selection during a scan.

use super::{
    commit::Commit,
    group::Group,
    incident::{Incident, Unresolved},
    last_batch::{Batches, LastBatch},
    later::{Later, LaterWork},
    nearby::{LeftOut, Nearby, Stamp},
    selection::{Edge, Selection, is_named},
    steps::Steps,
    versions::Versions,
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::{Lsn, Mark, TimelineId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of selected transactions.
const TRANSACTIONS_MAX: usize = 2_000_000;
/// Maximum number of events that one range marks as undone.
const COVERED_MAX: usize = 200;

/// The transactions of a [`Selection`].
#[derive(Debug, Clone)]
pub struct Selected {
    /// Its steps include the `foreign` changes.
    pub incident: Incident,
    /// For each step, the row versions of other transactions, which a comparison must ignore.
    pub foreign: Vec<Versions>,
    /// The first and the last transaction.
    pub edges: (Stamp, Stamp),
    /// Similar transactions nearby.
    pub left_out: Vec<LeftOut>,
    /// The last transaction before a dropped table is created again.
    pub before_rebuild: Option<Mark>,
    /// The events that stand only for themselves. If there are any, select them as single transactions, and scan again.
    pub singles: Vec<Mark>,
    /// The events whose transactions are all in the range.
    pub covered: Vec<Mark>,
    /// The positions of the commits, in ascending order.
    pub commits: Vec<Lsn>,
    /// The time of the last transaction that is selected, excluded or undone.
    pub decided_until: UnixMillis,
    /// Whether the selection also has transactions of another database, which are ignored.
    pub has_other_database: bool,
    /// The named commits that the scan did not find.
    pub missing: Vec<Mark>,
    /// The changed tables, as `DATABASE.SCHEMA.TABLE`.
    pub tables: BTreeSet<Vec<u8>>,
    /// What other transactions have done to each of the `tables` since.
    pub later: BTreeMap<Vec<u8>, LaterWork>,
    /// Set if the scan has proposed a series of batches, and a smaller transaction follows it.
    pub last_batch: Option<LastBatch>,
}

impl Selected {
    /// Whether a transaction changed a table that is named as in [`Selection::tables`].
    pub fn has_table(&self, wanted: &str) -> bool {
        self.tables.iter().any(|name| is_named(name, wanted))
    }
}

#[derive(Debug, Default)]
pub(super) struct Tracker {
    selection: Selection,
    unseen: BTreeSet<Mark>,
    /// For the first commit of each open group that is followed, the events in it and the number of its transactions.
    followed: BTreeMap<Mark, (Vec<Mark>, u64)>,
    /// For each open group, the number of its transactions in the range.
    in_range: BTreeMap<Mark, u64>,
    members: Members,
    /// The first transaction alone.
    first: Members,
    nearby: Nearby,
    later: Later,
    batches: Batches,
    tables: BTreeSet<Vec<u8>>,
    has_dropped_table: bool,
    before_rebuild: Option<Mark>,
    singles: Vec<Mark>,
    covered: Vec<Mark>,
    commits: Vec<Lsn>,
    decided_until: UnixMillis,
    has_other_database: bool,
}

#[derive(Debug, Clone, Default)]
struct Members {
    database: Option<(u32, Option<String>)>,
    first_xid: u32,
    count: u64,
    ended_at: UnixMillis,
    steps: Steps,
    changes_schema: bool,
    drops_database: bool,
    failure: Option<Unresolved>,
}

impl Tracker {
    pub(super) fn new(selection: Selection, steps: Steps) -> Self {
        let named = selection.edges().filter_map(|edge| match edge {
            Edge::Commit(mark) => Some(mark),
            Edge::Time(_) => None,
        });
        let unseen = named.chain(selection.excluded.iter().copied()).collect();
        Self {
            unseen,
            selection,
            members: Members {
                steps,
                ..Members::default()
            },
            ..Self::default()
        }
    }

    /// Follows one event, in steps that contain no foreign changes.
    pub(super) fn of_event(commit: Mark, is_single: bool) -> Self {
        let selection = Selection {
            events: vec![commit],
            end: is_single.then_some(commit),
            ..Selection::default()
        };
        Self::new(selection, Steps::default())
    }

    /// Whether further transactions may be selected.
    fn is_open(&self) -> bool {
        !self.unseen.is_empty()
            || !self.followed.is_empty()
            || matches!(self.selection.range, Some((_, Edge::Time(_))))
    }

    /// Follows a commit that was assigned to the group that starts at `group`, if any.
    pub(super) fn observe(&mut self, commit: &Commit, group: Option<Mark>) {
        let is_undone = self.selection.undone.contains(&commit.mark.lsn);
        let is_selected = self.selects(commit, group) && !is_undone;
        let is_elsewhere = self
            .members
            .database
            .as_ref()
            .is_some_and(|(oid, _)| *oid != commit.database);
        if !is_elsewhere {
            let changed = self.later.observe(commit, is_selected, group);
            if is_selected {
                self.batches.add_selected(commit, changed, &self.members.steps);
            } else if !is_undone && !self.selection.excluded.contains(&commit.mark) {
                self.batches.add_other(commit, changed);
            }
        }
        if is_elsewhere {
            self.has_other_database |= is_selected;
        } else if is_selected {
            if self.has_dropped_table
                && self.before_rebuild.is_none()
                && commit.tables.values().any(|table| table.is_created)
            {
                self.before_rebuild = self.nearby.edges.map(|(_, (last, _))| last);
            }
            self.has_dropped_table |= commit.tables.values().any(|table| table.is_dropped);
            if self.commits.len() < TRANSACTIONS_MAX {
                self.commits.push(commit.mark.lsn);
            } else {
                self.members.failure = Some(Unresolved::TooManySteps);
            }
            self.decided_until = commit.at;
            self.nearby.add_selected(commit);
            self.tables.extend(commit.tables.keys().cloned());
            self.members.add(commit);
            if self.members.count == 1 {
                self.first = self.members.clone();
            }
        } else {
            if is_undone || self.selection.excluded.contains(&commit.mark) {
                self.decided_until = commit.at;
            }
            if !is_undone {
                self.nearby.add_other(commit, !self.unseen.is_empty());
            }
            if self.members.count > 0 && self.is_open() {
                self.members.steps.interrupt(commit);
            }
        }
    }

    fn selects(&mut self, commit: &Commit, group: Option<Mark>) -> bool {
        let (selection, mark) = (&self.selection, commit.mark);
        let is_named = self.unseen.remove(&mark);
        let is_event = is_named && selection.events.contains(&mark);
        if let Some(group) = group.filter(|_| is_event) {
            self.followed.entry(group).or_default().0.push(mark);
        }
        if (is_named && selection.excluded.contains(&mark)) || selection.end.is_some_and(|end| mark > end) {
            return false;
        }
        let is_in_range = selection.has_in_range(commit);
        if is_in_range {
            match group {
                Some(group) => *self.in_range.entry(group).or_default() += 1,
                None if self.covered.len() < COVERED_MAX && !commit.damage(None).is_empty() => {
                    self.covered.push(mark)
                }
                None => {}
            }
        }
        if let Some((_, count)) = group.and_then(|group| self.followed.get_mut(&group)) {
            *count += 1;
            return true;
        }
        is_event || is_in_range || (is_named && selection.included.contains(&mark))
    }

    pub(super) fn close(&mut self, group: &Group) {
        self.later.close(group.first, group.is_unusual());
        if let Some((events, 2..)) = self
            .followed
            .remove(&group.first)
            .filter(|_| !group.is_incident())
        {
            self.singles.extend(events);
        }
        if self.in_range.remove(&group.first) == Some(group.count) && self.covered.len() < COVERED_MAX {
            self.covered.push(group.first);
        }
    }

    /// If the result has `singles`, its incident is only the first transaction.
    pub(super) fn finish(self, timeline: TimelineId, system_id: u64) -> Result<Selected, Unresolved> {
        let members = if self.singles.is_empty() {
            self.members
        } else {
            self.first
        };
        members.failure.map_or(Ok(()), Err)?;
        let ((database_oid, database), edges) = members
            .database
            .zip(self.nearby.edges)
            .ok_or(Unresolved::NotFound)?;
        let (steps, foreign) = members.steps.finish();
        let selection = &self.selection;
        let is_proposed =
            !selection.events.is_empty() && selection.range.is_none() && selection.end.is_none();
        let note = "there are more similar transactions nearby than could be counted";
        Ok(Selected {
            incident: Incident {
                database_oid,
                database,
                timeline,
                system_id,
                first_xid: members.first_xid,
                transactions: members.count,
                began_at: edges.0.1,
                ended_at: members.ended_at,
                steps,
                changes_schema: members.changes_schema,
                drops_database: members.drops_database,
                is_recurring: false,
                undone_at: None,
                notes: Vec::from_iter(self.nearby.is_incomplete.then(|| note.into())),
            },
            foreign,
            edges,
            left_out: self.nearby.finish(),
            before_rebuild: self.before_rebuild,
            singles: self.singles,
            covered: self.covered,
            tables: self.tables,
            later: self.later.finish(),
            last_batch: self.batches.finish().filter(|_| is_proposed),
            commits: self.commits,
            decided_until: self.decided_until,
            has_other_database: self.has_other_database,
            missing: Vec::from_iter(self.unseen),
        })
    }
}

impl Members {
    fn add(&mut self, commit: &Commit) {
        if self.count == 0 {
            (self.database, self.first_xid) =
                (Some((commit.database, commit.database_name.clone())), commit.xid);
        }
        self.count += 1;
        self.ended_at = commit.at;
        self.changes_schema |= commit.writes_catalog;
        self.drops_database |= commit.drops_database;
        if commit.drops_database || self.failure.is_some() {
            return;
        }
        self.steps.add(commit);
        let failures = [
            (commit.is_early, Unresolved::BeganBeforeBackup),
            (commit.lacks_names, Unresolved::NamesLost),
            (self.steps.is_full(), Unresolved::TooManySteps),
        ];
        self.failure = failures
            .into_iter()
            .find_map(|(applies, failure)| applies.then_some(failure));
    }
}
