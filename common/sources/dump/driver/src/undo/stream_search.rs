//! Resolves the selection of an order to the transactions of a logical stream.

use super::{
    search::{Description, Earlier, Rest, selection_of},
    setting::Setting,
};
use crate::{
    events::tally::{Tally, id_at, mark_at},
    restore::{Dump, base_of, millis, read_stream},
};
use holdfast_core::{ErrorKind, Fault, StreamPosition, UnixMillis};
use holdfast_driver_postgres::events::add_summary;
use holdfast_dump::{
    DumpError,
    changes::{
        StoredBase,
        incident::{Incident, IncidentSearch, Transaction},
    },
};
use holdfast_job::{
    event::EventId,
    undo::{Bound, Order, Report},
    wal::Mark,
};
use holdfast_postgres::{LogicalScan, Lsn, Selected, Selection};
use holdfast_restore::{
    BlobOpener, RestoreOptions, Result, Snapshot, StreamReader,
    events::{Listing, Query, Undos},
    restorer::RestoreJob,
};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

/// The transactions of a selection, and the dump that precedes them.
pub(super) struct Found {
    pub snapshot: Snapshot,
    pub base: StoredBase,
    pub database: String,
    pub incident: Incident,
    pub selected: Selected,
    selection: Selection,
    /// Has the undos in this stream and the later ones.
    listing: Listing,
}

/// Finds the transactions. Those that were undone before are left out, unless the order repeats them.
pub(super) async fn find(setting: &Setting<'_>, order: &Order) -> Result<(Found, Rest), Fault> {
    let mut found = search(setting, order, selection_of(order)).await?;
    if found.incident.is_mixed {
        return Err(Fault::new(
            ErrorKind::Unsupported,
            "a dropped table or column of a dump source is undone separately",
        )
        .with_hint("undo that event alone, and leave it out of this selection with --exclude"));
    }
    let undos = &found.listing.undos;
    let mut remaining = found.selection.clone();
    let mut times = BTreeSet::<UnixMillis>::new();
    let mut undone_at: Option<UnixMillis> = None;
    for transaction in found.incident.selected() {
        let id = found.id_of(mark_at(transaction.commit));
        let listed = undos.commits.get(&found.record_of(transaction)).copied();
        // An undo by version 0.4.0 has recorded only the IDs of its transactions.
        let at = listed.or_else(|| {
            found
                .listing
                .undone_at(id, 1)
                .filter(|_| !undos.lists_commits_of(id))
        });
        remaining.undone.extend(at.map(|_| Lsn(transaction.commit)));
        times.extend(listed);
        undone_at = undone_at.max(at);
    }
    let skipped = undos.skipped.iter().filter(|(_, at)| times.contains(at));
    let skipped = Vec::from_iter(skipped.map(|(table, _)| table.clone()));
    let earlier = Earlier {
        count: times.len(),
        skipped: &skipped,
        has_remaining: remaining.undone.len() < found.incident.selected().count(),
    };
    found.selected.incident.undone_at = undone_at;
    let rest = Rest::of(setting.source, order, &mut found.selected, &earlier)?;
    if rest.needs_scan {
        found = search(setting, order, remaining).await?;
    }
    Ok((found, rest))
}

impl Found {
    pub fn id_of(&self, mark: Mark) -> EventId {
        id_at(self.base.base.position.stream, mark)
    }

    pub fn report(&self, setting: &Setting<'_>, order: &Order, rest: &Rest) -> Report {
        let description = Description {
            selected: &self.selected,
            id_of: &|mark| self.id_of(mark),
            snapshot: &self.snapshot,
            is_undone: rest.is_undone,
            notes: &rest.notes,
        };
        description.report(setting.source, order, &setting.into)
    }

    /// The markers with which the undo records these transactions.
    pub fn markers(&self) -> Vec<String> {
        let commits = Vec::from_iter(
            self.incident
                .selected()
                .map(|transaction| self.record_of(transaction)),
        );
        let incidents = self.selection.events.iter().chain(&self.selected.covered);
        let incidents = Vec::from_iter(incidents.map(|mark| self.id_of(*mark)));
        let marks = self
            .incident
            .selected()
            .map(|transaction| mark_at(transaction.commit));
        let singles =
            marks.filter(|mark| !self.incident.drops.is_empty() || self.selection.included.contains(mark));
        let singles = Vec::from_iter(singles.map(|mark| self.id_of(mark)));
        Undos::markers(&commits, &incidents, self.selected.decided_until, &singles)
    }

    /// The position by which the markers list a transaction. Unlike an offset, it is unique in all streams. A drop is
    /// undone apart from the other changes of its transaction, so it takes the next position, at which no record ends.
    fn record_of(&self, transaction: &Transaction) -> Lsn {
        Lsn(transaction
            .lsn
            .saturating_add(u64::from(!self.incident.drops.is_empty())))
    }
}

pub(super) fn job(
    snapshot: Snapshot,
    opener: &mut BlobOpener,
    dir: PathBuf,
    cancel: Arc<AtomicBool>,
) -> RestoreJob<'_> {
    let options = RestoreOptions {
        cancel,
        ..RestoreOptions::default()
    };
    RestoreJob {
        snapshot,
        opener,
        dir,
        options,
    }
}

/// Searches from the newest dump that precedes the selection.
async fn search(setting: &Setting<'_>, order: &Order, selection: Selection) -> Result<Found, Fault> {
    let mut index = 0;
    while let Some(snapshot) = setting.backups.next(&mut index).await? {
        let reader = snapshot.reader().clone();
        let streams = setting.journal.streams();
        let cancel = Arc::clone(&setting.cancel);
        let order = order.clone();
        let selection = selection.clone();
        let found = reader.blocking(move |opener| {
            search_from(
                &mut job(snapshot, opener, PathBuf::new(), cancel),
                &streams,
                &order,
                selection,
            )
        });
        if let Some(found) = found.await? {
            return Ok(found);
        }
    }
    let source = setting.source;
    let message = format!(
        "the backups of {source} do not contain event {}, or no dump precedes it",
        order.selection()
    );
    Err(Fault::new(ErrorKind::NotFound, message)
        .with_hint(format!("holdfastctl events {source} --transactions")))
}

/// Returns `None` unless the job's snapshot precedes the selection.
fn search_from(
    job: &mut RestoreJob<'_>,
    streams: &StreamReader,
    order: &Order,
    mut selection: Selection,
) -> Result<Option<Found>> {
    let Some(base) = base_of(&job.snapshot, job.opener)?.flatten() else {
        return Ok(None);
    };
    let start = base.base.position;
    let follows = |id: EventId| {
        id.stream_position()
            .is_some_and(|at| at.stream == start.stream && start <= at)
    };
    let is_earlier =
        |bound: Option<Bound>, limit: UnixMillis| matches!(bound, Some(Bound::Time(time)) if time < limit);
    let Some(span) = streams.span_at(start) else {
        return Ok(None);
    };
    if !order.ids().all(follows) || is_earlier(order.from, millis(base.base.time_us) + 1) {
        return Ok(None);
    }
    // The ID of a stream is the time at which it began.
    let later = streams.spans().iter().filter(|later| later.stream > span.stream);
    if matches!(order.through, Some(Bound::Time(_)))
        && later
            .clone()
            .any(|later| !is_earlier(order.through, later.stream.0))
    {
        return Err(DumpError::unsupported(
            "the stream has a gap within the range; undo each part separately, the newest first",
        )
        .into());
    }
    let (mut selected, mut undos) = loop {
        let mut tally = Tally::new(Some(&base), LogicalScan::selecting(selection.clone()));
        read_stream(job, streams, start, |offset, item| {
            tally.push(offset, &item).map(|()| false)
        })?;
        match tally.scan.into_selected() {
            Ok(selected) if !selected.missing.is_empty() => return Ok(None),
            Ok(selected) if selected.singles.is_empty() => break (selected, tally.undos),
            Ok(selected) => {
                selection.events.retain(|event| !selected.singles.contains(event));
                selection.included.extend(selected.singles);
            }
            Err(_) => return Ok(None),
        }
    };
    let mut search = IncidentSearch::new(selected.commits.iter().map(|offset| offset.0).collect());
    read_stream(job, streams, start, |offset, item| search.push(offset, item))?;
    let incident = search.finish();
    if incident
        .selected()
        .next()
        .is_none_or(|first| first.lsn <= base.base.lsn)
    {
        return Ok(None);
    }
    // The other drops of the window are undone too.
    selected.tables.extend(
        incident
            .drops
            .iter()
            .map(|object| object.table.quoted().as_bytes().to_vec()),
    );
    for later in later.filter(|later| later.start == 0) {
        let mut tally = Tally::new(None, LogicalScan::selecting(Selection::default()));
        let start = StreamPosition {
            stream: later.stream,
            offset: 0,
        };
        read_stream(job, streams, start, |offset, item| {
            tally.push(offset, &item).map(|()| false)
        })?;
        undos.append(&mut tally.undos);
    }
    let mut listing = Listing::default();
    listing.add_undos(undos);
    let named = selection.events.iter().chain(&selection.included);
    let named = Vec::from_iter(named.map(|mark| id_at(start.stream, *mark)));
    selected.incident.is_recurring =
        !named.is_empty() && has_run_of_job(job, streams, &base, listing.clone(), &named)?;
    let database = Dump::read(job)?.manifest.databases.pop();
    Ok(database.map(|database| Found {
        snapshot: job.snapshot.clone(),
        base,
        database: database.name,
        incident,
        selected,
        selection,
        listing,
    }))
}

/// Whether one of these events is a run of a recurring job, among the incidents that follow a dump. `listing` has the undos.
fn has_run_of_job(
    job: &mut RestoreJob<'_>,
    streams: &StreamReader,
    base: &StoredBase,
    mut listing: Listing,
    events: &[EventId],
) -> Result<bool> {
    let start = base.base.position;
    let mut tally = Tally::new(Some(base), LogicalScan::listing(None, None));
    read_stream(job, streams, start, |offset, item| {
        tally.push(offset, &item).map(|()| false)
    })?;
    tally.scan.finish();
    for summary in tally.scan.take_summaries() {
        add_summary(&mut listing, summary, String::new(), |mark| {
            id_at(start.stream, mark)
        });
    }
    let entries = listing.entries(&Query {
        since: 0,
        until: UnixMillis::MAX,
        threshold: None,
        deadline: None,
    });
    let mut runs = entries.iter().filter(|entry| entry.job.is_some());
    Ok(runs.any(|run| {
        events
            .iter()
            .any(|id| run.event.id == *id || run.members.contains(id))
    }))
}
