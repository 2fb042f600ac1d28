//! Lists the incidents in WAL, and marks those that are runs of a job or were undone.

use super::{
    Damage, Event, EventKind, Query,
    findings::EVENTS_MAX,
    recurring::{Job, find_jobs},
    undos::Undos,
};
use holdfast_core::UnixMillis;
use holdfast_job::event::EventId;
use std::collections::BTreeMap;

/// Narrows or widens a search in WAL.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Selects the incidents that changed a table: `TABLE`, `SCHEMA.TABLE` or `DATABASE.SCHEMA.TABLE`.
    pub table: Option<String>,
    /// Whether to list every transaction, however little it changed.
    pub includes_all: bool,
}

/// An incident: related transactions, or a single event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The ID and the time of the first transaction, with the damage of all.
    pub event: Event,
    /// The changes that are no likely accident by themselves.
    pub lesser: Vec<Damage>,
    /// The number of transactions.
    pub transactions: u64,
    /// The time of the last one.
    pub ended_at: UnixMillis,
    /// The IDs of the transactions that are events by themselves.
    pub members: Vec<EventId>,
    /// Whether it is a likely accident, and not listed only because of [`Filter::includes_all`].
    pub is_destructive: bool,
    /// The recurring job of which it is a run.
    pub job: Option<Job>,
    /// When all of it was undone.
    pub undone_at: Option<UnixMillis>,
    /// When a part of it was undone, if the rest remains.
    pub partly_undone_at: Option<UnixMillis>,
}

impl Entry {
    /// An incident of one event.
    pub fn of(event: Event) -> Self {
        Self {
            lesser: Vec::new(),
            transactions: 1,
            ended_at: event.at,
            members: vec![event.id],
            is_destructive: true,
            job: None,
            undone_at: None,
            partly_undone_at: None,
            event,
        }
    }
}

/// The transactions and incidents that were found, including those before the period.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    pub filter: Filter,
    /// Each transaction, with the ID of the incident to which it belongs if that is in `groups`.
    singles: BTreeMap<(UnixMillis, EventId), (Entry, EventId)>,
    groups: BTreeMap<EventId, Entry>,
    pub undos: Undos,
}

impl Listing {
    /// Adds one transaction, with the ID of the incident to which it belongs.
    pub fn add_transaction(&mut self, entry: Entry, incident: EventId) {
        let key = (entry.event.at, entry.event.id);
        self.singles.entry(key).or_insert((entry, incident));
        if self.singles.len() > EVENTS_MAX {
            self.singles.pop_first();
        }
    }

    /// Adds an incident of several transactions.
    pub fn add_incident(&mut self, entry: Entry) {
        self.groups.entry(entry.event.id).or_insert(entry);
        if self.groups.len() > EVENTS_MAX {
            self.groups.pop_first();
        }
    }

    pub fn add_undos(&mut self, undos: Vec<(String, UnixMillis)>) {
        undos
            .into_iter()
            .for_each(|(marker, at)| self.undos.add(marker, at));
    }

    /// When this number of transactions, from an event on, was undone.
    pub fn undone_at(&self, id: EventId, transactions: u64) -> Option<UnixMillis> {
        self.undos.time_of(id, transactions, 0)
    }

    /// The hashes of the files with the conflicts that the undos of an incident have skipped, and that only a retry undoes.
    pub fn conflicts_of(&self, entry: &Entry) -> Vec<String> {
        let id = entry.event.id;
        let undone_at = self.undos.time_of(id, entry.transactions, entry.ended_at);
        let hashes = self.undos.conflicts_of(id).into_keys();
        hashes.filter(|_| undone_at.is_some()).map(String::from).collect()
    }

    /// Sets the time at which an incident was undone, completely or partly.
    pub(super) fn mark_undone(&self, entry: &mut Entry) {
        let id = entry.event.id;
        let undone_at = self.undos.time_of(id, entry.transactions, entry.ended_at);
        // The name of a change starts with the database, and may end with a column.
        let has_table = |table: &str| {
            let part = format!(".{table}.").replace('"', "");
            let mut changes = entry.event.damage.iter().chain(&entry.lesser);
            changes.any(|change| format!(".{}.", change.name).replace('"', "").contains(&part))
        };
        let partly_undone_at = self.undos.partial_time_of(id, undone_at, has_table);
        entry.undone_at = undone_at.filter(|_| partly_undone_at.is_none());
        entry.partly_undone_at = partly_undone_at;
    }

    /// The incidents that overlap the period, oldest first.
    pub fn entries(&self, query: &Query) -> Vec<Entry> {
        let (mut groups, mut entries) = (self.groups.clone(), Vec::new());
        for (single, incident) in self.singles.values() {
            match groups.get_mut(incident) {
                Some(group) if *incident != single.event.id => group.members.push(single.event.id),
                Some(_) => {}
                None => entries.push(single.clone()),
            }
        }
        entries.extend(groups.into_values());
        entries.sort_by_key(|entry| (entry.event.at, entry.event.id));
        // The runs of each possible job, by what they did.
        let mut candidates = BTreeMap::<_, Vec<&mut Entry>>::new();
        for entry in &mut entries {
            self.mark_undone(entry);
            if entry.is_destructive && entry.undone_at.or(entry.partly_undone_at).is_none() {
                candidates.entry(signature(entry)).or_default().push(entry);
            }
        }
        for (number, runs) in candidates.into_values().enumerate() {
            let size = |damage: &Damage| damage.bytes.or(damage.count).unwrap_or(0);
            let times_and_sizes: Vec<_> = runs
                .iter()
                .map(|run| {
                    (
                        run.event.at,
                        run.event.damage.iter().map(size).fold(0, u64::saturating_add),
                    )
                })
                .collect();
            let only_updates = runs
                .iter()
                .flat_map(|run| &run.event.damage)
                .all(|damage| damage.kind == EventKind::Update);
            for (run, job) in runs
                .into_iter()
                .zip(find_jobs(number, &times_and_sizes, only_updates))
            {
                run.job = job;
            }
        }
        entries.retain(|entry| entry.ended_at >= query.since && entry.event.at <= query.until);
        entries
    }
}

/// What the runs of one job have in common: the damage, and the insertions that replace it.
fn signature(entry: &Entry) -> Vec<(&'static str, String)> {
    /// A name with this many digits probably contains a date, like that of a partition that expires.
    const DATE_DIGITS: usize = 6;
    let damage = &entry.event.damage;
    let is_reload = |change: &&Damage| {
        change.kind == EventKind::Insert && damage.iter().any(|lost| lost.name == change.name)
    };
    let part = |change: &Damage| {
        let mut name = change.name.clone();
        if change.kind == EventKind::DropTable
            && name.bytes().filter(u8::is_ascii_digit).count() >= DATE_DIGITS
        {
            name.retain(|letter| !letter.is_ascii_digit());
        }
        (change.kind.as_str(), name)
    };
    let mut parts: Vec<_> = damage
        .iter()
        .chain(entry.lesser.iter().filter(is_reload))
        .map(part)
        .collect();
    parts.sort_unstable();
    parts
}
