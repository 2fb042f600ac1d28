//! Prepares an undo in a logical stream. A scratch server replays the incident's tables up to the incident, and then
//! repeats its steps.

use super::{
    Live, Undo,
    advice::Advice,
    search::{check_recurring, qualified},
    setting::Setting,
    stream_search::{self, Found, job},
    target::connect,
    workspace::Workspace,
};
use crate::restore::{self, Dump, DumpRestorer, bin_dirs, read_base, read_stream};
use holdfast_core::{ErrorKind, Fault, HasKind as _, StreamPosition};
use holdfast_dump::{
    Client, DumpError, Server,
    changes::{
        Entry, Item,
        apply::{Applier, Steps, Turn},
        incident::{Incident, Transaction},
        note::TableName,
    },
    undo::{Capture, Changes, LaterKeys, Options, Places},
};
use holdfast_job::{
    event::EventId,
    undo::{Order, Report},
};
use holdfast_postgres::Lsn;
use holdfast_restore::{
    BlobOpener, RestoreError, Result, StreamReader,
    read::verify::CancelOnDrop,
    replay::{ReplayOptions, StreamReplay},
    restorer::RestoreJob,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

const DROP_NOTE: &str = "the result is unverified, because drops are inferred from two checks of the schema; it covers all \
    tables and columns that were dropped between those, but no other change of their transactions";
const REDEFINED: &str = "its definition changed around that time, so its earlier rows cannot be determined";
const OMITTED: &str = "the stream lacks the incident's changes to it, because it is excluded, or was created, renamed or \
    moved around that time";
const ALIAS: &str = "the stream lacks its changes, and this may be a later name of the table that was dropped or lost a \
    column; skip it only if it was created as another table, or if those changes may be lost";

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
    found: Found,
    options: Options,
    streams: StreamReader,
    server: Server,
    temporary_dir: PathBuf,
    cancel: Arc<AtomicBool>,
}

/// Whether the order selects transactions of a logical stream. A range of times does so if the source has dumps.
pub(super) async fn applies(setting: &Setting<'_>, order: &Order) -> Result<bool, Fault> {
    let first = order.ids().next();
    if let Some(id) = first {
        return Ok(matches!(id, EventId::Transaction(_)));
    }
    let Some(snapshot) = setting.backups.next(&mut 0).await? else {
        return Ok(false);
    };
    Ok(read_base(&snapshot).await?.is_some())
}

/// Returns the report so far and, unless everything was undone before, the changes and the markers of their undo.
pub(super) async fn prepare(
    setting: &Setting<'_>,
    order: &Order,
) -> Result<(Report, Option<(Undo, Advice, Vec<String>)>), Fault> {
    let (found, rest) = stream_search::find(setting, order).await?;
    let mut report = found.report(setting, order, &rest);
    if rest.is_undone {
        (report.selected, report.base) = (None, None);
        return Ok((report, None));
    }
    check_recurring(found.selected.incident.is_recurring, order)?;
    let id = found.id_of(found.selected.edges.0.0);
    let database = &found.database;
    let advice = Advice::new(setting.source, id, &setting.into, database);
    if !found.incident.is_vouched {
        let fault = Fault::new(
            ErrorKind::Unavailable,
            "the stream is not verified up to the event",
        );
        return Err(fault.with_hint(format!(
            "repeat the command in a minute; if the stream has ended, restore the earlier state: {}",
            advice.copy_database()
        )));
    }
    let mut server = setting.server.clone();
    if let Some(name) = server
        .database
        .replace(database.clone())
        .filter(|name| name != database)
    {
        let message = format!("the event is in database {database:?}, but --into selects database {name:?}");
        return Err(advice.about_target(Fault::new(ErrorKind::Conflict, message)));
    }
    // A retry completes no transaction.
    let last_batch = found
        .selected
        .last_batch
        .as_ref()
        .filter(|_| order.retry.is_none());
    if let Some(mark) = last_batch.and_then(|last| last.probable) {
        return Err(advice.about_last_batch(order, found.id_of(mark), false));
    }
    let markers = rest.markers(order, found.markers());
    let reader = found.snapshot.reader().clone();
    let task = Task {
        options: Options {
            event: id.to_string(),
            skip_tables: rest.skip_tables,
            changes_schema: true,
            steps: 1,
            is_repeat: found.selected.incident.undone_at.is_some(),
            later: found.selected.later.clone(),
            retry: order.retry.as_ref().map(PathBuf::from),
        },
        found,
        streams: setting.journal.streams(),
        server,
        temporary_dir: setting.temporary_dir.clone(),
        cancel: Arc::clone(&setting.cancel),
    };
    let guard = CancelOnDrop(Some(Arc::clone(&setting.cancel)));
    let undo = reader.blocking(move |opener| task.capture(opener)).await;
    guard.disarm();
    let undo = undo.map_err(|error| advice.add_to(Fault::from(error)))?;
    Ok((report, Some((undo, advice, markers))))
}

impl Task {
    fn capture(self, opener: &mut BlobOpener) -> Result<Undo> {
        let Found {
            snapshot,
            base,
            incident,
            ..
        } = &self.found;
        let Some((first, last)) = incident.transactions.first().zip(incident.transactions.last()) else {
            return Err(RestoreError::Invalid("the incident has no transactions"));
        };
        let capture_options = self.capture_options()?;
        let has_drops = !incident.drops.is_empty();
        let dir = Workspace::create(&self.temporary_dir)?;
        let job = &mut job(
            snapshot.clone(),
            opener,
            dir.path().into(),
            Arc::clone(&self.cancel),
        );
        let restorer = DumpRestorer {
            is_section: false,
            options: restore::Options::default(),
            condition: None,
            into: None,
            bin_dirs: bin_dirs(),
        };
        let stop = if has_drops { last } else { first };
        let options = ReplayOptions {
            before: Some(self.position(stop.commit)),
            accept_loss: true,
            ..ReplayOptions::default()
        };
        let streams = self.streams.clone();
        let mut dump = Dump::read_with_replay(&restorer, job, Some(&StreamReplay { options, streams }))?;
        let replay = dump
            .replay
            .take()
            .filter(|replay| replay.selection().stop.time_us + 1 >= stop.time_us);
        let (Some(mut replay), Some(source)) = (replay, dump.manifest.databases.first()) else {
            return Err(DumpError::unsupported("the state before the event is not recoverable").into());
        };
        let target = Target {
            client: connect(&self.server, Arc::clone(&self.cancel))?.for_version(dump.manifest.major)?,
            system_id: base.system_id,
            lsn: Lsn(last.lsn),
        };
        target.verify()?;

        let definitions = incident.definitions(base, replay.selection().definitions_offset());
        replay.restrict(incident.tables.clone(), has_drops);
        replay.tolerated.clone_from(&definitions.tolerated);
        replay.drops.clone_from(&incident.drops);
        let stale = replay.selection().sources().stale.iter();
        let skipped = stale
            .map(|(table, stale)| (table, &stale.reason))
            .chain(&incident.skipped);
        let mut inexact = BTreeMap::new();
        for (table, reason) in skipped.filter(|(table, _)| incident.tables.contains(table)) {
            let reason = format!(
                "some of its changes are not stored, because {}",
                reason.describe(table)
            );
            inexact.insert(table.clone(), reason);
        }
        // The stream shows a rewrite as insertions, which an undo would delete. A drop is itself a redefinition.
        let redefined = definitions.redefined.iter().filter(|_| !has_drops);
        inexact.extend(redefined.map(|table| (table.clone(), REDEFINED.to_owned())));
        let skip_tables = Vec::from_iter(self.options.skip_tables.iter().map(|name| qualified(name)));
        let mut tables = incident.tables.clone();
        tables.retain(|table| {
            !inexact.contains_key(table) && !skip_tables.iter().any(|name| name == table.quoted())
        });

        let mut capture = Capture::new(&dir.spool(), capture_options)?;
        let changes = replay.run_with_applier(job, source, |job, replica, mut applier| {
            applier.restrict(&tables);
            let whole = first.begin..last.commit;
            let steps = self.plan(job, &applier, &tables, whole.clone())?;
            let ranges = steps.divide(whole);
            for (index, range) in ranges.iter().enumerate() {
                self.repeat(job, &mut applier, &steps, range, Turn::Before)?;
                capture.before_replayed(&replica, incident, ranges.len())?;
                self.repeat(job, &mut applier, &steps, range, Turn::Own)?;
                inexact.extend(
                    applier
                        .halted()
                        .into_iter()
                        .map(|table| (table, REDEFINED.to_owned())),
                );
                capture.after_replayed(&replica, incident, &inexact, &target.client)?;
                if index + 1 < ranges.len() {
                    self.repeat(job, &mut applier, &steps, range, Turn::After)?;
                }
            }
            Ok(capture.finish_replayed(&replica, incident, &definitions, &target.client)?)
        });
        let changes = changes.and_then(|changes| self.add_later_work(job, first, changes));
        let changes = changes.map_err(|error| match (error, definitions.tolerated.keys().next()) {
            (RestoreError::Interrupted, _) => DumpError::cancelled().into(),
            (error, Some(table)) if error.kind() == ErrorKind::Corrupt => {
                DumpError::unsupported(format!("{}: {REDEFINED} ({error})", table.quoted())).into()
            }
            (error, _) => error,
        })?;
        Ok(Undo {
            changes,
            next_batch: Places::new(),
            target: Live::Logical(Box::new(target)),
            notes: Vec::from_iter(has_drops.then(|| DROP_NOTE.to_owned())),
            _dir: dir,
        })
    }

    /// Adds what the rest of the stream shows about the changed rows. `first` is the incident's first transaction.
    fn add_later_work(
        &self,
        job: &mut RestoreJob<'_>,
        first: &Transaction,
        mut changes: Changes,
    ) -> Result<Changes> {
        let incident = &self.found.incident;
        // A drop is stored at the end of its window, after some of the later work.
        let start = if incident.drops.is_empty() {
            self.position(first.begin)
        } else {
            self.found.base.base.position
        };
        let mut later = LaterKeys::new(&changes, incident);
        read_stream(job, &self.streams, start, |offset, item| {
            later.push(offset, item).map(|()| false)
        })?;
        let mut spans = self.streams.spans().iter();
        let has_gap = spans.any(|span| (span.stream, span.start) > (start.stream, first.begin));
        later.finish(&mut changes, has_gap)?;
        Ok(changes)
    }

    /// Fails unless every omitted table is skipped. The result does not name them, because the scratch server may lack them.
    fn capture_options(&self) -> holdfast_dump::Result<Options> {
        let incident = &self.found.incident;
        let reason = if incident.drops.is_empty() { OMITTED } else { ALIAS };
        let mut options = self.options.clone();
        for table in &incident.omitted {
            let is_named = |name: &String| qualified(name) == table.quoted();
            if !options.skip_tables.iter().any(is_named) {
                return Err(DumpError::unsupported(format!("{}: {reason}", table.quoted())));
            }
            if !incident.tables.contains(table) {
                options.skip_tables.retain(|name| !is_named(name));
            }
        }
        Ok(options)
    }

    /// Divides the incident where its changes to `tables` alternate with those of other transactions.
    fn plan(
        &self,
        job: &mut RestoreJob<'_>,
        applier: &Applier,
        tables: &BTreeSet<TableName>,
        whole: Range<u64>,
    ) -> Result<Steps> {
        let incident = &self.found.incident;
        let mut steps = Steps::default();
        if is_interleaved(incident) {
            self.read_changes(job, &whole, |offset, text, transaction| {
                steps.add(
                    offset,
                    applier.rows_of(text, tables, incident)?,
                    transaction.is_selected,
                )
            })?;
        }
        Ok(steps)
    }

    /// Applies the changes of a step that have this turn, in one transaction. Each transaction of the incident becomes a
    /// subtransaction, because the writers of the rows distinguish a loop from the application's updates.
    fn repeat(
        &self,
        job: &mut RestoreJob<'_>,
        applier: &mut Applier,
        steps: &Steps,
        range: &Range<u64>,
        turn: Turn,
    ) -> Result<()> {
        let incident = &self.found.incident;
        let has_changes = incident.drops.is_empty() && (turn == Turn::Own || is_interleaved(incident));
        let Some(&Transaction {
            begin,
            commit,
            xid,
            lsn,
            time_us,
            ..
        }) = incident.transactions.first().filter(|_| has_changes)
        else {
            return Ok(());
        };
        applier.read_further(begin, Entry::Begin { xid })?;
        let mut writer = commit;
        self.read_changes(job, range, |offset, text, transaction| {
            if steps.turn(offset, transaction.is_selected) != turn {
                return Ok(());
            }
            if turn == Turn::Own && transaction.commit != writer {
                writer = transaction.commit;
                applier.begin_subtransaction()?;
            }
            applier.apply(text)
        })?;
        Ok(applier.read_further(commit, Entry::Commit { lsn, time_us })?)
    }

    /// Passes the committed changes in a range to `visit`, each with its offset and its transaction.
    fn read_changes(
        &self,
        job: &mut RestoreJob<'_>,
        range: &Range<u64>,
        mut visit: impl FnMut(u64, &[u8], &Transaction) -> holdfast_dump::Result<()>,
    ) -> Result<()> {
        let mut is_complete = false;
        read_stream(job, &self.streams, self.position(range.start), |offset, item| {
            is_complete = offset >= range.end;
            if let Item::Entry(Entry::Change(text)) = item
                && !is_complete
                && let Some(transaction) = self.found.incident.transaction_at(offset)
            {
                visit(offset, text, transaction)?;
            }
            Ok(is_complete)
        })?;
        if !is_complete {
            return Err(DumpError::unavailable("the stream ended within the incident").into());
        }
        Ok(())
    }

    fn position(&self, offset: u64) -> StreamPosition {
        StreamPosition {
            offset,
            ..self.found.base.base.position
        }
    }
}

/// Whether other transactions committed between those of the incident.
fn is_interleaved(incident: &Incident) -> bool {
    incident
        .transactions
        .iter()
        .any(|transaction| !transaction.is_selected)
}
