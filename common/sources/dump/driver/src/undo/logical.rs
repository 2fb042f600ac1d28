//! Prepares the undo of an event in a logical stream. A scratch server replays the event's tables up to the event, and
//! then repeats it.

use super::{Live, Undo, advice::Advice, setting::Setting, target::connect, workspace::Workspace};
use crate::restore::{self, Dump, DumpRestorer, base_of, bin_dirs, millis, read_stream};
use holdfast_core::{ErrorKind, Fault, StreamPosition, exact_time};
use holdfast_dump::{
    Client, DumpError, Server,
    changes::{
        Decoder, Item, StoredBase,
        incident::{Incident, IncidentSearch},
        note::TableName,
    },
    undo::{Capture, Options},
};
use holdfast_job::{
    event::EventId,
    undo::{Extent, Order, Report},
};
use holdfast_postgres::Lsn;
use holdfast_restore::{
    BlobOpener, RestoreError, RestoreOptions, Result, Snapshot, StreamReader,
    events::Undos,
    read::verify::CancelOnDrop,
    replay::{ReplayOptions, StreamReplay},
    restorer::RestoreJob,
};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

const REDEFINED: &str = "its definition changed around that time, so its earlier rows cannot be determined";

/// A connection to the live database of an event.
pub(super) struct Target {
    pub client: Client,
    system_id: Option<u64>,
    /// The end of the event's commit.
    lsn: Lsn,
}

impl Target {
    pub fn verify(&self) -> holdfast_dump::Result<()> {
        let (system_id, has_event): (i64, Option<bool>) = self.client.query(&format!(
            "SELECT json_build_array((pg_control_system()).system_identifier, \
             CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() >= '{}' END)",
            self.lsn
        ))?;
        let problem = match has_event {
            _ if self.system_id.is_some_and(|id| id != system_id.cast_unsigned()) => {
                "is not the cluster of the event"
            }
            None => "is in recovery; connect to the primary",
            Some(false) => "does not contain the event, because it was restored to an earlier point",
            Some(true) => return Ok(()),
        };
        Err(DumpError::conflict(format!("the server {problem}")))
    }
}

/// The inputs of the blocking part.
struct Task {
    order: Order,
    event: StreamPosition,
    base: StoredBase,
    streams: StreamReader,
    server: Server,
    temporary_dir: PathBuf,
    cancel: Arc<AtomicBool>,
}

/// Returns the report so far and, unless the event was undone before, its changes and the markers of their undo.
pub(super) async fn prepare(
    setting: &Setting<'_>,
    order: &Order,
    event: StreamPosition,
) -> Result<(Report, Option<(Undo, Advice, Vec<String>)>), Fault> {
    let (id, streams) = (EventId::Transaction(event), setting.journal.streams());
    let mut index = 0;
    let (snapshot, base, incident, database) = loop {
        let Some(snapshot) = setting.backups.next(&mut index).await? else {
            let message = format!(
                "the backups of {} do not contain event {id}, or no dump precedes it",
                setting.source
            );
            return Err(Fault::new(ErrorKind::NotFound, message)
                .with_hint(format!("holdfastctl events {}", setting.source)));
        };
        let (owned, streams, cancel) = (snapshot.clone(), streams.clone(), Arc::clone(&setting.cancel));
        let found = snapshot
            .reader()
            .blocking(move |opener| find(&mut job(owned, opener, PathBuf::new(), cancel), &streams, event));
        if let Some((base, incident, database)) = found.await? {
            break (snapshot, base, incident, database);
        }
    };

    let ids = incident
        .commits
        .iter()
        .map(|&offset| EventId::Transaction(StreamPosition { offset, ..event }));
    let (ids, time, mut report) = (
        Vec::from_iter(ids),
        exact_time(millis(incident.time_us)),
        Report::default(),
    );
    if let Some(time_us) = incident
        .undone_us
        .filter(|_| !order.again && order.retry.is_none())
    {
        let note = format!(
            "the event was undone at {}; --again repeats that",
            exact_time(millis(time_us))
        );
        report.outcome.notes.push(note);
        return Ok((report, None));
    }
    let advice = Advice::new(setting.source, id, &setting.into, &database);
    if !incident.is_vouched {
        let fault = Fault::new(
            ErrorKind::Unavailable,
            "the stream is not verified up to the event",
        );
        return Err(fault.with_hint(format!(
            "repeat the command in a minute; if the stream has ended, restore the earlier state: {}",
            advice.copy_database()
        )));
    }
    report.base = Some(snapshot.root().clear.snapshot);
    report.selected = Some(Extent {
        transactions: 1,
        first: id,
        began_at: time.clone(),
        last: id,
        ended_at: time,
    });
    let mut server = setting.server.clone();
    if let Some(name) = server
        .database
        .replace(database.clone())
        .filter(|name| *name != database)
    {
        let message = format!("the event is in database {database:?}, but --into selects database {name:?}");
        return Err(advice.about_target(Fault::new(ErrorKind::Conflict, message)));
    }
    let task = Task {
        order: order.clone(),
        event,
        base,
        streams,
        server,
        temporary_dir: setting.temporary_dir.clone(),
        cancel: Arc::clone(&setting.cancel),
    };
    let guard = CancelOnDrop(Some(Arc::clone(&setting.cancel)));
    let reader = snapshot.reader().clone();
    let undo = reader
        .blocking(move |opener| task.capture(snapshot, opener, &incident))
        .await;
    guard.disarm();
    let markers = match order.retry {
        Some(_) => vec![Undos::RETRY.into()],
        None => ids.iter().map(EventId::to_string).collect(),
    };
    let undo = undo.map_err(|error| advice.add_to(Fault::from(error)))?;
    Ok((report, Some((undo, advice, markers))))
}

fn job(snapshot: Snapshot, opener: &mut BlobOpener, dir: PathBuf, cancel: Arc<AtomicBool>) -> RestoreJob<'_> {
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

/// The base, the incident and the name of the database, if the job's snapshot precedes the event.
fn find(
    job: &mut RestoreJob<'_>,
    streams: &StreamReader,
    event: StreamPosition,
) -> Result<Option<(StoredBase, Incident, String)>> {
    let Some(stored) = base_of(&job.snapshot, job.opener)?.flatten() else {
        return Ok(None);
    };
    let start = stored.base.position;
    if start.stream != event.stream || start > event || streams.span_at(start).is_none() {
        return Ok(None);
    }
    let mut search = IncidentSearch::new(event.offset, EventId::Transaction(event).to_string());
    read_stream(job, streams, start, |offset, item| {
        search.push(offset, item).map(|()| false)
    })?;
    for start in later_streams(streams, event) {
        read_stream(job, streams, start, |_, item| {
            search.push_later(&item);
            Ok(false)
        })?;
    }
    let incident = search.finish().filter(|incident| incident.lsn > stored.base.lsn);
    let database = Dump::read(job)?.manifest.databases.pop();
    Ok(incident
        .zip(database)
        .map(|(incident, database)| (stored, incident, database.name)))
}

/// The beginnings of the streams that follow the one of the event.
fn later_streams(streams: &StreamReader, event: StreamPosition) -> Vec<StreamPosition> {
    let spans = streams.spans().iter();
    let later = spans.filter(|span| span.stream > event.stream && span.start == 0);
    Vec::from_iter(later.map(|span| StreamPosition {
        stream: span.stream,
        offset: 0,
    }))
}

/// Whether the streams have the record of an undo of the event, by which a repetition recognises it.
pub(super) async fn has_undo_record(streams: &StreamReader, event: StreamPosition) -> Result<bool> {
    let mut search = IncidentSearch::new(event.offset, EventId::Transaction(event).to_string());
    for start in [vec![event], later_streams(streams, event)].concat() {
        let (mut records, mut decoder) = (streams.read(start), Decoder::new());
        while let Some(batch) = records.next().await? {
            for record in batch.records() {
                decoder.feed_items(record.offset, record.bytes, |offset, item| {
                    if start == event {
                        return search.push(offset, item);
                    }
                    search.push_later(&item);
                    Ok(())
                })?;
            }
        }
    }
    Ok(search
        .finish()
        .is_some_and(|incident| incident.undone_us.is_some()))
}

impl Task {
    fn capture(self, snapshot: Snapshot, opener: &mut BlobOpener, incident: &Incident) -> Result<Undo> {
        let dir = Workspace::create(&self.temporary_dir)?;
        let job = &mut job(snapshot, opener, dir.path().into(), Arc::clone(&self.cancel));
        let restorer = DumpRestorer {
            is_section: false,
            options: restore::Options::default(),
            condition: None,
            into: None,
            bin_dirs: bin_dirs(),
        };
        let at = |offset| StreamPosition { offset, ..self.event };
        let end = incident.commits.last().copied().unwrap_or_default();
        let options = ReplayOptions {
            before: Some(at(end)),
            accept_loss: true,
            ..ReplayOptions::default()
        };
        let streams = self.streams.clone();
        let mut dump = Dump::read_with_replay(&restorer, job, Some(&StreamReplay { options, streams }))?;
        let replay = dump
            .replay
            .take()
            .filter(|replay| replay.selection().stop.time_us + 1 >= incident.time_us);
        let (Some(mut replay), Some(source)) = (replay, dump.manifest.databases.first()) else {
            return Err(DumpError::unsupported("the state before the event is not recoverable").into());
        };
        let target = Target {
            client: connect(&self.server, Arc::clone(&self.cancel))?.for_version(dump.manifest.major)?,
            system_id: self.base.system_id,
            lsn: Lsn(incident.lsn),
        };
        target.verify()?;

        let mut capture = Capture::new(
            &dir.spool(),
            Options {
                event: EventId::Transaction(self.event).to_string(),
                skip_tables: self.order.skip_tables.clone(),
                changes_schema: true,
                steps: 1,
                is_repeat: incident.undone_us.is_some(),
                retry: self.order.retry.as_ref().map(PathBuf::from),
            },
        )?;
        let (has_drops, mut notes) = (!incident.drops.is_empty(), Vec::new());
        replay.restrict(incident.tables.clone(), has_drops);
        let selection = replay.selection();
        let stale = selection
            .sources()
            .stale
            .iter()
            .filter(|(table, _)| incident.tables.contains(table));
        let skipped = stale
            .map(|(table, stale)| (table, &stale.reason))
            .chain(&incident.skipped);
        let mut inexact = BTreeMap::from_iter(skipped.map(|(table, reason)| {
            (
                table.clone(),
                format!(
                    "some of its changes are not stored, because {}",
                    reason.describe(table)
                ),
            )
        }));
        let changes = replay.run_with_applier(job, source, |job, replica, mut applier| {
            capture.before_replayed(&replica, incident)?;
            if has_drops {
                notes.extend(describe_drops(&applier.halted()));
            } else {
                read_stream(job, &self.streams, at(incident.begin), |offset, item| {
                    if let Item::Entry(entry) = item {
                        applier.read_further(offset, entry)?;
                    }
                    Ok(offset >= end)
                })?;
                // The stream shows a rewrite as insertions, which an undo would delete.
                let redefined = incident
                    .tables
                    .iter()
                    .filter(|table| selection.doubts(table))
                    .cloned();
                inexact.extend(
                    redefined
                        .chain(applier.halted())
                        .map(|table| (table, REDEFINED.into())),
                );
            }
            Ok(capture.finish_replayed(&replica, incident, &inexact, &target.client)?)
        });
        let changes = changes.map_err(|error| match error {
            RestoreError::Interrupted => DumpError::cancelled().into(),
            error => error,
        })?;
        Ok(Undo {
            changes,
            target: Live::Logical(Box::new(target)),
            notes,
            _dir: dir,
        })
    }
}

fn describe_drops(halted: &[TableName]) -> impl Iterator<Item = String> {
    let note = "the result is unverified, because drops are inferred from two checks of the schema; it covers all tables and \
                columns that were dropped between those, but no other change of their transactions";
    let halted = halted.iter().map(|table| {
        format!(
            "{} was also altered between those checks, and comes back as it was before that",
            table.quoted()
        )
    });
    std::iter::once(note.to_owned()).chain(halted)
}
