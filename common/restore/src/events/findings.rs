//! The parameters and the results of a search for events.

use super::{
    HISTORY_MS,
    listing::{Entry, Filter, Listing},
};
use crate::{RestoreError, Result, Snapshot};
use holdfast_core::{ErrorKind, HasKind as _, UnixMillis, exact_time};
use holdfast_job::event::EventId;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Instant,
};

/// Maximum number of events that are kept. The oldest ones are omitted.
pub(super) const EVENTS_MAX: usize = 10_000;
/// Maximum number of tables that are kept of one event.
const DAMAGE_MAX: usize = 20;
/// Maximum number of reasons that are kept for data that was not scanned.
const OMISSIONS_MAX: usize = 50;

/// What to search for.
#[derive(Debug, Clone, Copy)]
pub struct Query {
    /// The start of the period.
    pub since: UnixMillis,
    /// The end of the period.
    pub until: UnixMillis,
    /// The number of rows or files that is a mass change, instead of the default rules.
    pub threshold: Option<u64>,
    /// When to stop and report the results so far.
    pub deadline: Option<Instant>,
}

impl Query {
    pub fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Splits snapshots, oldest first, into those that had finished at the start of the period and those within it.
    pub fn split<'s>(&self, snapshots: &'s [Snapshot]) -> (&'s [Snapshot], &'s [Snapshot]) {
        let count = |time| {
            let finished = snapshots
                .iter()
                .take_while(|snapshot| finished_at(snapshot) <= time);
            finished.count()
        };
        snapshots[..count(self.until.max(self.since))].split_at(count(self.since))
    }
}

pub fn finished_at(snapshot: &Snapshot) -> UnixMillis {
    snapshot.root().clear.finished_at
}

/// An operation that destroys data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// A PostgreSQL database was dropped.
    DropDatabase,
    /// A table was dropped.
    DropTable,
    /// A table was truncated.
    Truncate,
    /// Many rows were deleted.
    Delete,
    /// Many rows were updated.
    Update,
    /// All Redis databases were flushed.
    FlushAll,
    /// One Redis database was flushed.
    FlushDatabase,
    /// A server returned with older data or with none.
    Rollback,
    /// A failover discarded commits.
    DiscardedCommits,
    /// Many files were deleted.
    DeleteFiles,
    /// A column was dropped.
    DropColumn,
    /// A column was converted to a type that may not hold its values.
    ChangeType,
    /// Too few rows for a likely accident were deleted.
    DeleteFew,
    /// Too few rows for a likely accident were updated.
    UpdateFew,
    /// Rows were inserted.
    Insert,
    /// A definition changed, or an object other than a table or column was dropped.
    SchemaChange,
}

impl EventKind {
    /// The stable name in all output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DropDatabase => "drop-database",
            Self::DropTable => "drop-table",
            Self::Truncate => "truncate",
            Self::Delete => "mass-delete",
            Self::Update => "mass-update",
            Self::FlushAll => "flushall",
            Self::FlushDatabase => "flushdb",
            Self::Rollback => "rollback",
            Self::DiscardedCommits => "discarded-commits",
            Self::DeleteFiles => "delete-files",
            Self::DropColumn => "drop-column",
            Self::ChangeType => "change-type",
            Self::DeleteFew => "delete",
            Self::UpdateFew => "update",
            Self::Insert => "insert",
            Self::SchemaChange => "schema-change",
        }
    }
}

impl Serialize for EventKind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// What happened to one table, database or directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Damage {
    /// The operation.
    pub kind: EventKind,
    /// The name, with unprintable bytes escaped.
    pub name: String,
    /// The number of rows, keys or files. It is an estimate for dropped and truncated tables and for flushes.
    pub count: Option<u64>,
    /// The size of the lost data. It is an estimate for PostgreSQL.
    pub bytes: Option<u64>,
}

impl Damage {
    /// The values of `--database` and `--table`, if this is a table whose name is known and needed no escapes.
    pub fn table(&self) -> Option<(String, &str)> {
        use EventKind::{Delete, DeleteFew, DropTable, Insert, Truncate, Update, UpdateFew};
        let is_table = matches!(
            self.kind,
            DropTable | Truncate | Delete | Update | DeleteFew | UpdateFew | Insert
        );
        holdfast_job::event::split_database(&self.name)
            .filter(|_| is_table && !self.name.contains(['\\', '(']))
    }
}

/// A likely accident: one transaction, one command, or the difference between two snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The argument of `restore --before`.
    pub id: EventId,
    /// When the transaction committed, the command arrived, or the snapshot without the files finished.
    pub at: UnixMillis,
    /// The most severe damage first. Never empty.
    pub damage: Vec<Damage>,
    /// The number of entries that `damage` omits.
    pub damage_omitted: usize,
    /// Where the event is in the backups, such as its transaction and timeline.
    pub detail: String,
}

impl Event {
    pub fn new(id: EventId, at: UnixMillis, mut damage: Vec<Damage>, detail: String) -> Self {
        let damage_omitted = damage.len().saturating_sub(DAMAGE_MAX);
        damage.truncate(DAMAGE_MAX);
        damage.shrink_to_fit();
        Self {
            id,
            at,
            damage,
            damage_omitted,
            detail,
        }
    }
}

/// The events in a period, and the parts of it that could not be scanned.
#[derive(Debug, Clone)]
pub struct Findings {
    pub query: Query,
    pub scope: Option<&'static str>,
    events: BTreeMap<(UnixMillis, EventId), Event>,
    pub listing: Listing,
    /// The events that are not part of the surviving history, so that there is nothing to undo.
    pub discarded: BTreeSet<EventId>,
    /// The command that restores the commits of each [`EventKind::DiscardedCommits`] that has a snapshot.
    pub restore_commands: BTreeMap<EventId, String>,
    has_omitted_events: bool,
    scanned: Option<(UnixMillis, UnixMillis)>,
    omissions: Vec<String>,
    /// The IDs before which no restore can stop, with the reason.
    unrecoverable: Vec<(Range<EventId>, String)>,
}

impl Findings {
    /// Starts a search.
    pub fn new(query: Query) -> Self {
        Self {
            query,
            scope: None,
            events: BTreeMap::new(),
            listing: Listing::default(),
            discarded: BTreeSet::new(),
            restore_commands: BTreeMap::new(),
            has_omitted_events: false,
            scanned: None,
            omissions: Vec::new(),
            unrecoverable: Vec::new(),
        }
    }

    /// Narrows or widens a search in WAL.
    #[must_use]
    pub fn with_filter(mut self, filter: Filter) -> Self {
        self.listing.filter = filter;
        self
    }

    /// The incidents, oldest first. They cover all [`Self::events`], with related transactions in one entry.
    pub fn incidents(&self) -> Vec<Entry> {
        let others = self
            .events()
            .filter(|event| !matches!(event.id, EventId::Postgres(..) | EventId::Transaction(_)));
        let mut entries: Vec<_> = others.cloned().map(Entry::of).collect();
        for entry in &mut entries {
            self.listing.mark_undone(entry);
        }
        entries.extend(self.listing.entries(&self.query));
        entries
    }

    /// An incident may be the only run of a daily job since `scanned_from`. Returns the search of the previous day if that
    /// is needed. It takes the listing, which the caller must move back afterwards.
    pub fn look_back(&mut self, scanned_from: UnixMillis) -> Option<Self> {
        let mut entries = self.incidents().into_iter();
        let first = entries.find(|entry| entry.is_destructive && entry.job.is_none())?;
        let since = first.event.at.saturating_sub(HISTORY_MS);
        if since >= scanned_from || self.query.since >= self.query.until {
            return None;
        }
        let mut earlier = Self::new(Query {
            since,
            until: scanned_from,
            ..self.query
        });
        earlier.listing = std::mem::take(&mut self.listing);
        earlier.listing.filter.includes_all = false;
        Some(earlier)
    }

    /// The events, oldest first. In PostgreSQL, each is one transaction.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.events.values()
    }

    /// The first and the last time of the period that the scanned data covers, if any.
    pub fn scanned(&self) -> Option<(UnixMillis, UnixMillis)> {
        self.scanned
    }

    /// Describes the operations that were searched, if common ways to lose data are not among them.
    pub fn scope(&self) -> Option<&'static str> {
        self.scope
    }

    /// Describes each part of the period whose events may be missing.
    pub fn omissions(&self) -> Vec<String> {
        let mut omissions = self.omissions.clone();
        if let Some(first) = self.events().next().filter(|_| self.has_omitted_events) {
            omissions.push(format!(
                "events before {}: only the newest {EVENTS_MAX} are listed; use --until, --threshold or --table",
                exact_time(first.at)
            ));
        }
        omissions
    }

    /// The reason why the state just before an event cannot be restored, if the search found one.
    pub fn why_unrecoverable(&self, id: EventId) -> Option<&str> {
        let found = self.unrecoverable.iter().find(|(ids, _)| ids.contains(&id));
        found.map(|(_, reason)| reason.as_str())
    }

    /// Records that no restore can stop just before the events with these IDs.
    pub fn mark_unrecoverable(&mut self, ids: Range<EventId>, reason: String) {
        self.unrecoverable.push((ids, reason));
    }

    /// Records that something was not scanned.
    pub fn omit(&mut self, text: String) {
        if self.omissions.len() == OMISSIONS_MAX {
            self.omissions.push("further parts, which are not listed".into());
        } else if self.omissions.len() < OMISSIONS_MAX && !self.omissions.contains(&text) {
            self.omissions.push(text);
        }
    }

    /// Records that a period was not scanned, unless it is outside the search. Without `to`, it has no end.
    pub fn omit_period(&mut self, from: UnixMillis, to: Option<UnixMillis>, reason: &str) {
        if from <= self.query.until && to.is_none_or(|to| to > self.query.since) {
            let from = exact_time(from);
            self.omit(match to {
                Some(to) => format!("{from} to {}: {reason}", exact_time(to)),
                None => format!("after {from}: {reason}"),
            });
        }
    }

    pub fn cover(&mut self, from: UnixMillis, to: UnixMillis) {
        let (from, to) = (from.max(self.query.since), to.min(self.query.until));
        if from <= to {
            let (first, last) = self.scanned.unwrap_or((from, to));
            self.scanned = Some((first.min(from), last.max(to)));
        }
    }

    /// Adds an event if it is within the period. Adding it again changes nothing.
    pub fn add(&mut self, event: Event) {
        if (self.query.since..=self.query.until).contains(&event.at) {
            self.events.entry((event.at, event.id)).or_insert(event);
            if self.events.len() > EVENTS_MAX {
                self.events.pop_first();
                self.has_omitted_events = true;
            }
        }
    }
}

/// The reason for a search that stopped at its deadline.
pub const OVERDUE: &str = "the time limit was reached; use `holdfastctl events`, which has none";

/// Describes an error about damaged or missing data, after which the search continues. Returns any other error.
pub fn as_omission(error: RestoreError) -> Result<String> {
    match error.kind() {
        ErrorKind::Corrupt | ErrorKind::NotFound => Ok(error.to_string()),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{StreamId, StreamPosition};

    const DAY_MS: u64 = 86_400_000;

    fn add_run(findings: &mut Findings, at: UnixMillis) {
        let id = EventId::Transaction(StreamPosition {
            stream: StreamId(1),
            offset: at,
        });
        let damage = Damage {
            kind: EventKind::Delete,
            name: "public.sessions".into(),
            count: Some(5000),
            bytes: None,
        };
        let event = Event::new(id, at, vec![damage], String::new());
        findings.listing.add_transaction(Entry::of(event), id);
    }

    #[test]
    fn a_run_on_the_previous_day_makes_an_incident_a_job() {
        let since = 3 * DAY_MS - 1000;
        let mut findings = Findings::new(Query {
            since,
            until: 4 * DAY_MS,
            threshold: None,
            deadline: None,
        });
        assert!(findings.look_back(since).is_none());
        add_run(&mut findings, 3 * DAY_MS);
        assert!(findings.look_back(DAY_MS).is_none());

        let mut earlier = findings.look_back(since).unwrap();
        assert!((earlier.query.since..earlier.query.until).contains(&(2 * DAY_MS)));
        add_run(&mut earlier, 2 * DAY_MS);
        findings.listing = earlier.listing;
        let incidents = findings.incidents();
        assert!(incidents.len() == 1 && incidents[0].job.is_some());
    }
}
