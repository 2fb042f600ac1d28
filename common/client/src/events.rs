//! Lists the likely accidents of a source, and locates them for a restore. The data is encrypted, so this runs where
//! the keys are.

mod undo_jobs;

use crate::{
    cluster::Cluster, data::Opener, format::short_time, journal, latest, rows::SnapshotRow,
    streams::open_journal,
};
use futures::{StreamExt as _, stream};
use holdfast_core::{
    ErrorKind, Fault, Generation, Result, SnapshotId, SourceRef, UnixMillis,
    fault::{self, invalid, unsupported},
};
use holdfast_driver_postgres::{
    events::{WalStop, find_incident, locate_in_wal, scan_history},
    restore::{Backup, SurvivingHistory, TargetTimeline, WalJournal as _},
};
use holdfast_job::event::EventId;
use holdfast_postgres::{Incident, Unresolved};
use holdfast_restore::{
    Journal, Snapshot,
    client::Events,
    events::{Cache, Filter, Findings, HISTORY_MS, Query, scan_files},
    latest::selection::planner,
    undo::driver::Backups,
};

/// Maximum number of snapshots within the period that are opened. Older ones are omitted.
const SNAPSHOTS_MAX: usize = 2000;
/// Number of snapshots before the period that are opened, in case the newest is damaged or on another timeline.
const EARLIER_SNAPSHOTS: usize = 16;
/// A stream that ends this long before the end of the period is reported as stopped.
const STREAM_LAG_MAX_MS: u64 = 60_000;
/// Number of root objects that are requested concurrently.
const ROOTS_IN_FLIGHT: usize = 16;

/// Searches the backups of a source.
pub async fn list(cluster: &Cluster, source: &SourceRef, query: Query) -> Result<Findings> {
    search(cluster, source, query, Filter::default()).await
}

/// Like [`list`], with a filter for PostgreSQL.
pub async fn search(cluster: &Cluster, source: &SourceRef, query: Query, filter: Filter) -> Result<Findings> {
    let mut rows = visible_snapshots(cluster, source).await?;
    let opener = Opener::new(cluster).await?;
    let newest = open_newest(&opener, source, &rows).await?;
    let backup = Backup::find(&newest).await?;
    let events = match newest.root().sealed.source_kind() {
        None => backup.is_none().then_some(Events::Files),
        Some(kind) => Some(events_of(kind.as_str()).ok_or_else(|| {
            unsupported(format!("events cannot be found in {kind} snapshots"))
                .with_hint(format!("compare snapshots with holdfastctl diff {source}"))
        })?),
    };
    let has_tables =
        backup.is_some() || matches!(events, Some(Events::Stream(search)) if search.has_tables());
    if filter.table.is_some() && !has_tables {
        return Err(invalid("--table applies only to PostgreSQL"));
    }
    let mut findings = Findings::new(query).with_filter(filter);
    if matches!(events, Some(Events::Files)) {
        let snapshots = open_period(&opener, rows, &query, &mut findings).await?;
        name_deleted(cluster, source, &mut findings).await?;
        let mut findings = scan_files(&snapshots, findings).await?;
        undo_jobs::add_undos(cluster, source, &mut findings).await?;
        return Ok(findings);
    }

    let generation = Generation::of_snapshot(newest.root().clear.sequence);
    let surviving = history_of(cluster, &newest).await?;
    let summary = journal::journal_summary(cluster, source).await?;
    for closed in summary
        .closed
        .iter()
        .filter(|closed| closed.closed_at > query.since)
    {
        let is_included = surviving.has_generation(Generation(closed.generation));
        if is_included && surviving.has_generation(Generation(closed.generation + 1)) {
            continue;
        }
        let side = if closed.generation >= generation.0 {
            "after"
        } else {
            "before"
        };
        let time = short_time(closed.closed_at);
        findings.omit(format!("{side} {time}: the journal was reset then"));
    }
    rows.retain(|row| {
        latest::is_base(row) && surviving.has_generation(Generation::of_snapshot(row.sequence))
    });
    // The searches in WAL and in logical streams look for earlier runs of a job.
    let history = if has_tables { HISTORY_MS } else { 0 };
    let period = Query {
        since: query.since.saturating_sub(history),
        ..query
    };
    let snapshots = open_period(&opener, rows, &period, &mut findings).await?;
    let journal = &surviving.journal;
    let streams = journal.streams();
    if let Some(warning) = streams.tail_warning() {
        findings.omit(warning);
    }
    // A running stream stores heartbeats even if its source is idle.
    let streamed_until = streams.spans().iter().map(|span| span.last_time).max();
    let wanted_until = query.until.min(holdfast_core::unix_millis(holdfast_core::now()));
    let has_stopped = streamed_until.is_none_or(|end| wanted_until.saturating_sub(end) > STREAM_LAG_MAX_MS);
    if let Some(Events::Stream(search)) = events {
        let Some(end) = streamed_until else {
            findings
                .omit("everything: no replication stream is stored, which needs `continuous: true`".into());
            return Ok(findings);
        };
        if has_stopped {
            let end = short_time(end);
            findings.omit(format!("after {end}: the stored replication stream ends there"));
        }
        return search
            .scan(&streams, snapshots, findings)
            .await
            .map_err(Fault::from);
    }
    let Some(backup) = backup.filter(|_| journal.has_wal()) else {
        findings.omit("everything: no WAL is archived or streamed".into());
        return Ok(findings);
    };
    let mut findings = scan_history(&surviving, &snapshots, &backup, findings, Cache::of_user()).await?;
    if findings.scanned().is_none_or(|(_, until)| until < query.until) {
        if let Some(spools) = journal::journal(cluster, source, Some(generation))
            .await?
            .open_tail()
        {
            findings.omit(format!("WAL that may still be in a spool: {spools}"));
        }
        if has_stopped {
            findings.omit(
                "WAL that the server has not archived yet; if SHOW archive_mode is on there, run SELECT pg_switch_wal() \
                 to include it"
                    .into(),
            );
        }
    }
    Ok(findings)
}

/// Where the accidents of a source kind are found; `None` if it has no events.
pub(crate) fn events_of(kind: &str) -> Option<Events<'static>> {
    holdfast_drivers::client(kind)?.events()
}

/// How a restore reaches the state just before a PostgreSQL event.
pub struct RestoreStop {
    pub stop: WalStop,
    pub timeline: TargetTimeline,
    /// The snapshot to start from, if it is of an earlier generation of the journal.
    pub base: Option<SnapshotId>,
}

/// Checks that a PostgreSQL event is in the WAL of a source, and returns how a restore stops before it.
pub async fn wal_stop(cluster: &Cluster, source: &SourceRef, event: EventId) -> Result<RestoreStop> {
    let mut rows = visible_snapshots(cluster, source).await?;
    let opener = Opener::shared(cluster);
    let newest = open_newest(&opener, source, &rows).await?;
    let (surviving, stop) = locate(cluster, source, &newest, event).await?;
    let mut found = RestoreStop {
        stop,
        timeline: TargetTimeline::Is(stop.timeline),
        base: None,
    };
    let EventId::Postgres(timeline, mark) = event else {
        return Err(not_found(source, event));
    };
    if !surviving.is_joined() {
        return Ok(found);
    }
    // A timeline's number applies only to the generation of the base.
    let history = surviving
        .timeline()
        .filter(|history| history.timeline() >= timeline);
    let has_survived = history
        .as_ref()
        .is_none_or(|history| history.holds(timeline, mark.lsn));
    if has_survived {
        found.timeline = TargetTimeline::Latest;
    }
    rows.retain(latest::is_base);
    for row in &rows {
        let generation = Generation::of_snapshot(row.sequence);
        let is_inherited = !surviving.inheritances_after(generation).is_empty();
        if !surviving.has_generation(generation) || (is_inherited && !has_survived) {
            break;
        }
        let snapshot = opener.open(row).await?;
        let Some(backup) = Backup::find(&snapshot).await? else {
            continue;
        };
        let is_on_history = !has_survived || history.as_ref().is_none_or(|history| backup.is_on(history));
        if backup.manifest.stop_lsn <= mark.lsn && is_on_history && surviving.applies_to(&snapshot).await? {
            found.base = is_inherited.then_some(row.id);
            return Ok(found);
        }
    }
    Err(
        fault::not_found(format!("no snapshot of {source} leads to event {event}"))
            .with_hint(format!("holdfastctl events {source}")),
    )
}

/// Finds a PostgreSQL event in the history of the source's newest snapshot.
async fn locate(
    cluster: &Cluster,
    source: &SourceRef,
    newest: &Snapshot,
    event: EventId,
) -> Result<(SurvivingHistory, WalStop)> {
    let (EventId::Postgres(timeline, mark), Some(backup)) = (event, Backup::find(newest).await?) else {
        return Err(not_found(source, event));
    };
    let surviving = history_of(cluster, newest).await?;
    let stop = locate_in_wal(&surviving.journal, &backup, timeline, mark).await?;
    Ok((surviving, stop.ok_or_else(|| not_found(source, event))?))
}

/// The transactions of a PostgreSQL incident from `event` on, or only that of `event` if `single` is set.
pub async fn incident(
    cluster: &Cluster,
    source: &SourceRef,
    event: EventId,
    single: bool,
) -> Result<Incident> {
    let rows = visible_snapshots(cluster, source).await?;
    let opener = Opener::shared(cluster);
    let newest = open_newest(&opener, source, &rows).await?;
    let (surviving, stop) = locate(cluster, source, &newest, event).await?;
    let EventId::Postgres(_, mark) = event else {
        return Err(not_found(source, event));
    };
    let mut reason = "no snapshot with complete WAL precedes it";
    for row in &rows {
        if !latest::is_base(row) || !surviving.has_generation(Generation::of_snapshot(row.sequence)) {
            continue;
        }
        let snapshot = match opener.open(row).await {
            Ok(snapshot) => snapshot,
            Err(fault) if matches!(fault.kind, ErrorKind::Corrupt | ErrorKind::NotFound) => continue,
            Err(fault) => return Err(fault),
        };
        if !surviving.applies_to(&snapshot).await? {
            continue;
        }
        match find_incident(&surviving.journal, &snapshot, stop.timeline, mark, single).await? {
            None => {}
            Some(Ok(incident)) => return Ok(incident),
            Some(Err(Unresolved::BeganBeforeBackup)) => reason = "it began before the oldest usable snapshot",
            Some(Err(Unresolved::NamesLost)) => {
                reason = "changes of the system catalogs could not be decoded"
            }
            Some(Err(Unresolved::NotFound)) => {
                reason = "it is not a commit, or the WAL before it is missing or damaged";
                break;
            }
            Some(Err(Unresolved::TooManySteps)) => {
                reason = "other transactions wrote to its tables between more than 1000 of its transactions";
                break;
            }
        }
    }
    Err(
        unsupported(format!("cannot determine the changes of event {event}: {reason}"))
            .with_hint(format!("holdfastctl restore {source} --before {event} --to DIR")),
    )
}

/// The snapshots from which an undo can recover.
pub(crate) struct Bases<'c> {
    opener: Opener<'c>,
    rows: Vec<SnapshotRow>,
    surviving: SurvivingHistory,
}

impl<'c> Bases<'c> {
    /// Also opens their journal.
    pub async fn of(cluster: &'c Cluster, source: &SourceRef) -> Result<(Self, Journal)> {
        let (mut rows, opener) = (visible_snapshots(cluster, source).await?, Opener::shared(cluster));
        let newest = open_newest(&opener, source, &rows).await?;
        let surviving = history_of(cluster, &newest).await?;
        rows.retain(|row| surviving.has_generation(Generation::of_snapshot(row.sequence)));
        let order = planner::all_bases(&latest::facts(&rows, latest::Purpose::Restore));
        let rows = order.into_iter().map(|index| rows[index].clone()).collect();
        let journal = surviving.journal.clone();
        Ok((
            Self {
                opener,
                rows,
                surviving,
            },
            journal,
        ))
    }
}

#[async_trait::async_trait]
impl Backups for Bases<'_> {
    async fn open(&self, index: usize) -> Option<Result<Snapshot>> {
        Some(match self.opener.open(self.rows.get(index)?).await {
            Ok(snapshot) => self.surviving.admit(snapshot).await,
            Err(fault) => Err(fault),
        })
    }
}

/// Names the deleted snapshots in the period. Files that existed only briefly are in no other.
async fn name_deleted(cluster: &Cluster, source: &SourceRef, findings: &mut Findings) -> Result<()> {
    let (rows, query) = (cluster.snapshots(Some(source), true).await?, findings.query);
    let is_hidden =
        |row: &SnapshotRow| !row.is_visible() && (query.since..=query.until).contains(&row.finished_millis);
    let losses = rows
        .windows(2)
        .filter(|pair| is_hidden(&pair[1]))
        .filter_map(|pair| {
            Some((
                pair[1].stats?.files.checked_sub(pair[0].stats?.files)?,
                pair[1].id,
            ))
        });
    let advice = match losses.max().filter(|(lost, _)| *lost > 0) {
        Some((lost, id)) => format!(
            "the number of files fell most, by {lost}, after this one: holdfastctl snapshot undelete {id}"
        ),
        None => format!("to find one to undelete: holdfastctl get snapshots {source} --include-deleted"),
    };
    if let count @ 1.. = rows.iter().filter(|row| is_hidden(row)).count() {
        findings.omit(format!(
            "{}; {advice}",
            holdfast_core::count_of(count, "expired or deleted snapshot")
        ));
    }
    Ok(())
}

/// The database of a PostgreSQL event that committed at `at`, if the search can name it.
pub async fn database_of(
    cluster: &Cluster,
    source: &SourceRef,
    event: EventId,
    at: UnixMillis,
) -> Result<Option<String>> {
    let query = Query {
        since: at,
        until: at,
        // The event may have been listed with any threshold.
        threshold: Some(1),
        deadline: None,
    };
    let findings = list(cluster, source, query).await?;
    let matching = findings.events().filter(|found| found.id == event);
    let table = matching
        .flat_map(|found| &found.damage)
        .find_map(|damage| damage.table());
    Ok(table.map(|(database, _)| database))
}

/// The error for an event that belongs to another source, was mistyped, or has expired.
fn not_found(source: &SourceRef, event: EventId) -> Fault {
    fault::not_found(format!("the backups of {source} do not contain event {event}"))
        .with_hint(format!("holdfastctl events {source}"))
}

async fn visible_snapshots(cluster: &Cluster, source: &SourceRef) -> Result<Vec<SnapshotRow>> {
    let mut rows = cluster.snapshots(Some(source), false).await?;
    rows.retain(|row| row.is_visible());
    Ok(rows)
}

/// Opens the newest usable snapshot, which determines the source's kind and the generation of its journal.
async fn open_newest(opener: &Opener<'_>, source: &SourceRef, rows: &[SnapshotRow]) -> Result<Snapshot> {
    match rows.iter().find(|row| latest::is_base(row)).or(rows.first()) {
        Some(row) => opener.open(row).await,
        None => {
            Err(fault::not_found(format!("{source} has no snapshots")).with_hint("holdfastctl get sources"))
        }
    }
}

/// Loads the generations of the journal that form one history with that of a snapshot.
pub async fn history_of(cluster: &Cluster, snapshot: &Snapshot) -> Result<SurvivingHistory> {
    let root = &snapshot.root().clear;
    let open = |generation| open_journal(cluster, &root.source, root.vault, Some(generation));
    SurvivingHistory::load(snapshot, open).await
}

/// Opens the snapshots within the period and a few before it. `rows` are sorted newest first, and the result oldest
/// first.
async fn open_period(
    opener: &Opener<'_>,
    mut rows: Vec<SnapshotRow>,
    query: &Query,
    findings: &mut Findings,
) -> Result<Vec<Snapshot>> {
    rows.retain(|row| row.finished_millis <= query.until);
    let within = rows
        .iter()
        .take_while(|row| row.finished_millis > query.since)
        .count();
    if within > SNAPSHOTS_MAX {
        rows.truncate(SNAPSHOTS_MAX);
        findings.omit(format!(
            "before {}: only the newest {SNAPSHOTS_MAX} snapshots are read; use --until",
            short_time(rows[SNAPSHOTS_MAX - 1].finished_millis)
        ));
    }
    rows.truncate(within + EARLIER_SNAPSHOTS);
    let mut opening = stream::iter(rows.into_iter().rev())
        .map(|row| async move { (row.id, opener.open(&row).await) })
        .buffered(ROOTS_IN_FLIGHT);
    let mut snapshots = Vec::new();
    while let Some((id, outcome)) = opening.next().await {
        match outcome {
            Ok(snapshot) => snapshots.push(snapshot),
            Err(fault) if fault.kind.is_transient() || fault.kind == ErrorKind::ApprovalNeeded => {
                return Err(fault);
            }
            Err(fault) => findings.omit(format!("snapshot {id}: {}", fault.message)),
        }
    }
    Ok(snapshots)
}
