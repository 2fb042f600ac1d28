//! Finds accidents in the archived and streamed WAL of a PostgreSQL source.
//!
//! Each timeline is scanned along its history, from a base backup that supplies the system catalogs. After a gap in the
//! WAL, the catalogs are unknown, so the scan resumes at the next backup.

mod checkpoint;
mod discarded;
mod incident;
mod listing;

pub use discarded::scan_history;
pub use incident::{Found, find_incident, find_selection};
pub use listing::add_summary;

use crate::restore::{Backup, DATA, TABLESPACES, WAL, WalJournal as _, error::PostgresError, lineage_of};
use checkpoint::{Checkpoint, Results};
use holdfast_core::{UnixMillis, limits::PG_HISTORY_MAX};
use holdfast_job::wal::Mark;
use holdfast_postgres::{
    AccidentScan, BackupFiles, DatabaseFiles, Lsn, MarkScan, PgVersion, ScanEnd, Segment, SegmentSize,
    Selected, TimelineHistory, TimelineId, Unresolved, WalFile,
};
use holdfast_repo::EntryKind;
use holdfast_restore::{
    BlobOpener, Journal, RestoreError, Result, Snapshot,
    events::{
        Cache, Findings,
        findings::{OVERDUE, as_omission, finished_at},
    },
};
use std::{collections::BTreeMap, io::Write, ops::Range, sync::Arc};

/// Maximum number of segments that one record is assumed to span when it is located.
const RECORD_SEGMENTS_MAX: u64 = 32;
/// The scan continues this long after the period, to find the rest of an incident that began in it.
const OVERRUN_MAX_MS: u64 = 3_600_000;
/// What the search does not find.
const SCOPE: &str = "not searched: rows of unlogged tables, large objects, and sequences; small changes, and \
                     drops of other objects than tables and columns are listed only with --all or --around";

/// How a restore stops before an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalStop {
    /// The timeline to follow.
    pub timeline: TimelineId,
    /// Whether the event's transaction is still prepared, and holds its locks, when replay stops.
    pub is_prepared: bool,
    /// The time of the event; `None` for a dropped database.
    pub committed_at: Option<UnixMillis>,
}

/// Searches the WAL after `snapshots`, which are sorted oldest first. `newest` is the backup in the last of them.
/// With a `cache`, it continues the scans that are saved there, and saves its own.
///
/// # Errors
/// If the WAL cannot be fetched. Damaged and missing parts are reported in the findings.
async fn scan_wal(
    journal: &Journal,
    snapshots: &[Snapshot],
    newest: &Backup,
    mut findings: Findings,
    cache: Option<Cache>,
) -> Result<Findings> {
    let wal = Wal::open(journal, newest.manifest.wal_segment_size).await?;
    let wal = Arc::new(Wal { cache, ..wal });
    findings.scope = Some(SCOPE);
    let mut findings = scan_period(journal, &wal, snapshots, findings).await?;
    let scanned_from = findings.query.split(snapshots).0.last().map_or(0, finished_at);
    if let Some(earlier) = findings.look_back(scanned_from) {
        findings.listing = scan_period(journal, &wal, snapshots, earlier).await?.listing;
    }
    Ok(findings)
}

async fn scan_period(
    journal: &Journal,
    wal: &Arc<Wal>,
    snapshots: &[Snapshot],
    mut findings: Findings,
) -> Result<Findings> {
    let (earlier, within) = findings.query.split(snapshots);
    let surviving = lineage_of(journal).newest().map(|(record, _)| record.timeline);
    let surviving = surviving.filter(|timeline| wal.ends.contains_key(timeline));
    // The newest timeline is scanned first, in case the deadline is reached.
    for (&timeline, &(_, last_at)) in wal.ends.iter().rev() {
        if last_at < findings.query.since {
            continue;
        }
        // An undo that a failover has discarded no longer applies.
        let surviving_undos = (Some(timeline) < surviving).then(|| findings.listing.undos.clone());
        let history = wal.history(timeline);
        let mut first = None;
        for snapshot in earlier.iter().rev() {
            if backup_on(snapshot, &history).await?.is_some() {
                first = Some(snapshot);
                break;
            }
        }
        let mut last_run: Option<Run> = None;
        for snapshot in first.into_iter().chain(within) {
            let Some(backup) = backup_on(snapshot, &history).await? else {
                continue;
            };
            match &last_run {
                Some(run) if backup.manifest.stop_lsn <= run.position => continue,
                Some(run) => run.report(Some(finished_at(snapshot)), &mut findings),
                // The older snapshots are damaged or on another timeline.
                None if first.is_none() && !std::ptr::eq(snapshot, &snapshots[0]) => findings.omit_period(
                    findings.query.since,
                    Some(finished_at(snapshot)),
                    &format!("no recent snapshot leads to timeline {timeline}; try an earlier --since"),
                ),
                None => {}
            }
            let (wal, snapshot, history) = (Arc::clone(wal), snapshot.clone(), history.clone());
            let scan = move |opener: &mut BlobOpener| {
                let run = wal.scan(opener, &snapshot, &backup, &history, |_| {}, &mut findings)?;
                Ok((run, findings))
            };
            let run;
            (run, findings) = journal.reader().blocking(scan).await?;
            let is_finished = run.failure.is_none() || findings.query.is_overdue();
            last_run = Some(run);
            if is_finished {
                break;
            }
        }
        match last_run {
            Some(run) => run.report(None, &mut findings),
            None => findings.omit(format!(
                "timeline {timeline}: no complete snapshot precedes its WAL"
            )),
        }
        if let Some(undos) = surviving_undos {
            findings.listing.undos = undos;
        }
    }
    Ok(findings)
}

/// Checks that the WAL contains an event's record. Returns `None` if it does not.
pub async fn locate_in_wal(
    journal: &Journal,
    newest: &Backup,
    timeline: TimelineId,
    mark: Mark,
) -> Result<Option<WalStop>> {
    let wal = Wal::open(journal, newest.manifest.wal_segment_size).await?;
    let locate = move |opener: &mut BlobOpener| {
        // After a failover, the end of a timeline may be stored only in the first segment of its successor.
        for &followed in wal.ends.range(timeline..).map(|(followed, _)| followed) {
            let history = wal.history(followed);
            if !history.holds(timeline, mark.lsn) {
                continue;
            }
            let (mut scan, first) = (MarkScan::new(mark), wal.size.number_at(mark.lsn));
            for number in first..first.saturating_add(RECORD_SEGMENTS_MAX) {
                let segment = wal.segment(&history, number);
                let Some((segment, name)) = segment.and_then(|segment| Some((segment, wal.name(segment)?)))
                else {
                    break;
                };
                scan.begin(segment);
                wal.journal.write(opener, &name, &mut scan)?;
                if scan.is_found().is_some() {
                    break;
                }
            }
            if scan.is_found() == Some(true) {
                return Ok(Some(WalStop {
                    timeline: followed,
                    is_prepared: scan.commits_prepared(),
                    committed_at: scan.committed_at(),
                }));
            }
        }
        Ok(None)
    };
    journal.reader().blocking(locate).await
}

/// The backup in a snapshot, if it is intact and a recovery along this history can start from it.
async fn backup_on(snapshot: &Snapshot, history: &TimelineHistory) -> Result<Option<Backup>> {
    match Backup::find(snapshot).await {
        Ok(backup) => Ok(backup.filter(|backup| backup.is_on(history))),
        Err(error) => as_omission(error).map(|_| None),
    }
}

/// How far a scan from one backup got.
struct Run {
    position: Lsn,
    time: UnixMillis,
    /// Why it stopped before the end of the WAL or of the period.
    failure: Option<String>,
    /// The incident that the scan was to collect.
    incident: Result<Selected, Unresolved>,
}

impl Run {
    fn report(&self, resumed_at: Option<UnixMillis>, findings: &mut Findings) {
        if let Some(failure) = &self.failure {
            findings.omit_period(self.time, resumed_at, failure);
        }
    }
}

/// The WAL in a journal.
struct Wal {
    /// Includes the streamed segments as files.
    journal: Journal,
    size: SegmentSize,
    histories: BTreeMap<TimelineId, TimelineHistory>,
    /// For each timeline with WAL, the number of its last segment and the time at which its newest WAL was stored.
    ends: BTreeMap<TimelineId, (u64, UnixMillis)>,
    /// Set only for scans that select no transactions.
    cache: Option<Cache>,
}

impl Wal {
    async fn open(journal: &Journal, size: SegmentSize) -> Result<Self> {
        let (reader, journal) = (journal.reader(), journal.with_streamed_segments(size));
        let open = move |opener: &mut BlobOpener| {
            let (mut histories, mut ends) = (BTreeMap::new(), BTreeMap::<_, (u64, UnixMillis)>::new());
            for (name, file) in journal.files() {
                match WalFile::parse(name, size) {
                    Ok(WalFile::Segment(segment) | WalFile::Partial(segment)) => {
                        let end = ends.entry(segment.timeline()).or_default();
                        *end = (end.0.max(segment.number()), end.1.max(file.kept_at));
                    }
                    Ok(WalFile::History(timeline)) => {
                        let bytes = journal.read(opener, name, PG_HISTORY_MAX)?;
                        let history = TimelineHistory::parse(timeline, &bytes).map_err(PostgresError::Way)?;
                        histories.insert(timeline, history);
                    }
                    Ok(WalFile::Backup { .. }) | Err(_) => {}
                }
            }
            Ok(Self {
                journal,
                size,
                histories,
                ends,
                cache: None,
            })
        };
        reader.blocking(open).await
    }

    fn history(&self, timeline: TimelineId) -> TimelineHistory {
        let archived = self.histories.get(&timeline).cloned();
        archived.unwrap_or(TimelineHistory::root(timeline))
    }

    /// The segment with this number in a history. A timeline's first segment begins with a copy of its parent's WAL.
    fn segment(&self, history: &TimelineHistory, number: u64) -> Option<Segment> {
        let last_byte = Segment::new(history.timeline(), number, self.size)?
            .end()?
            .checked_sub(1)?;
        Segment::new(history.timeline_at(last_byte), number, self.size)
    }

    /// The segment's name in the journal. The complete file is preferred to the partial one.
    fn name(&self, segment: Segment) -> Option<String> {
        let names = [WalFile::Segment(segment), WalFile::Partial(segment)].map(|file| file.to_string());
        names
            .into_iter()
            .find(|name| self.journal.files().contains_key(name))
    }

    /// Whether the journal has all these segments of a history in full.
    fn has_segments(&self, history: &TimelineHistory, mut numbers: Range<u64>) -> bool {
        numbers.all(|number| {
            self.segment(history, number)
                .is_some_and(|segment| self.journal.files().contains_key(&segment.to_string()))
        })
    }

    /// Scans from a backup to the end of a timeline, or to the first gap. `select` may choose transactions to collect.
    fn scan(
        &self,
        opener: &mut BlobOpener,
        snapshot: &Snapshot,
        backup: &Backup,
        history: &TimelineHistory,
        select: impl FnOnce(&mut AccidentScan),
        findings: &mut Findings,
    ) -> Result<Run> {
        let manifest = &backup.manifest;
        let version = PgVersion::from_server_version_num(manifest.version.saturating_mul(10_000))
            .map_err(PostgresError::Way)?;
        let range = manifest.start_lsn..=manifest.stop_lsn;
        let mut scan = AccidentScan::new(version, range, findings.query.threshold);
        select(&mut scan);
        if findings.listing.filter.includes_all {
            scan.report_all(findings.query.since..=findings.query.until);
        }
        let mut run = Run {
            incident: Err(Unresolved::NotFound),
            position: manifest.start_lsn,
            time: finished_at(snapshot),
            failure: None,
        };
        let last_in_backup = self.size.number_at(Lsn(manifest.stop_lsn.0.saturating_sub(1)));
        let mut first = self.size.number_at(manifest.start_lsn);
        // A scan that was saved before the journal was inherited may have followed another timeline of the same number.
        let inheritance = lineage_of(&self.journal).inheritance();
        let cache =
            (self.cache.as_ref()).filter(|_| inheritance.is_none_or(|(_, at)| finished_at(snapshot) > at));
        let mut checkpoint = Checkpoint::new(cache, snapshot, history, findings);
        // WAL that has expired since must be reported as missing.
        let first_in_journal = last_in_backup + u64::from(!backup.is_of_standby);
        if let Some(saved) =
            checkpoint.resume(|progress| self.has_segments(history, first_in_journal..progress.next_segment))
        {
            let progress = &checkpoint.progress;
            for results in &progress.results {
                results.clone().report(snapshot, history, findings);
            }
            (run.position, run.time) = (saved.position(), progress.time);
            (scan, first) = (saved, progress.next_segment);
        } else if let Err(error) = load_catalogs(snapshot, version, &mut scan) {
            run.failure = Some(as_omission(error)?);
            return Ok(run);
        }
        let last = self.ends.get(&history.timeline()).map_or(0, |(last, _)| *last);
        for number in first..=last {
            if run.failure.is_some() || is_past(&scan, run.time, findings.query.until) {
                break;
            }
            let Some(segment) = self.segment(history, number) else {
                break;
            };
            // The last segment of a standby's backup may be incomplete.
            let is_in_backup = segment.timeline() == manifest.timeline && number <= last_in_backup;
            let is_whole_in_backup = is_in_backup && !(backup.is_of_standby && number == last_in_backup);
            let name = self.name(segment).filter(|_| !is_whole_in_backup);
            let is_whole = is_whole_in_backup || name == Some(segment.to_string());
            if !is_whole {
                checkpoint.save(&scan);
            }
            tracing::debug!(%segment, "scanning WAL");
            scan.begin(segment);
            let written = match &name {
                Some(name) => self.journal.write(opener, name, &mut scan),
                None if is_in_backup => snapshot.reader().opener().and_then(|mut opener| {
                    snapshot.write_file(&mut opener, format!("{WAL}/{segment}").as_bytes(), &mut scan)
                }),
                None => {
                    run.failure = Some(format!(
                        "on timeline {}, WAL segment {segment} is not in the archive",
                        history.timeline()
                    ));
                    break;
                }
            };
            let results = Results::take(&mut scan, run.time);
            run.position = scan.position();
            run.time = run.time.max(scan.last_commit_at().unwrap_or(0));
            run.failure = match written {
                Err(error) => Some(as_omission(error)?),
                Ok(_) => failure_of(&scan, is_whole),
            };
            match run.failure {
                None => checkpoint.advance(number, run.time, &results),
                Some(_) => checkpoint.abandon(),
            }
            results.report(snapshot, history, findings);
            if run.failure.is_none() && number < last && findings.query.is_overdue() {
                run.failure = Some(OVERDUE.into());
            }
        }
        checkpoint.save(&scan);
        scan.finish();
        Results::take(&mut scan, run.time).report(snapshot, history, findings);
        run.incident = scan.take_selected(history.timeline(), manifest.system_id.0);
        findings.cover(finished_at(snapshot), run.time);
        if scan.has_lost_names() {
            findings.omit(format!(
                "some catalog changes after snapshot {}: they could not be decoded, so names and dropped tables may \
                 be missing",
                snapshot.root().clear.snapshot
            ));
        }
        Ok(run)
    }
}

/// Why the scan cannot continue after a segment.
fn failure_of(scan: &AccidentScan, is_whole_segment: bool) -> Option<String> {
    let position = scan.position();
    let is_damaged = is_whole_segment && scan.has_invalid_record();
    Some(match scan.end().or(is_damaged.then_some(ScanEnd::Broken))? {
        ScanEnd::Broken => format!("the WAL after {position} is missing or damaged"),
        ScanEnd::NotUnderstood => format!("the WAL record at {position} could not be decoded"),
        ScanEnd::OutOfMemory => "the catalogs and open transactions exceed the memory limit".into(),
    })
}

/// Whether a scan that has reached `time` has read the period up to `until`, and the incidents that began in it.
fn is_past(scan: &AccidentScan, time: UnixMillis, until: UnixMillis) -> bool {
    let overrun = time.saturating_sub(until);
    overrun > OVERRUN_MAX_MS || (overrun > 0 && !scan.is_within_incident(until))
}

/// Loads the catalogs of every database in a backup.
fn load_catalogs(snapshot: &Snapshot, version: PgVersion, scan: &mut AccidentScan) -> Result<()> {
    let mut files = SnapshotFiles {
        snapshot,
        opener: snapshot.reader().opener()?,
    };
    // The directories that have a subdirectory for each database.
    let mut parents = vec![format!("{DATA}/base").into_bytes()];
    for root in [TABLESPACES.to_owned(), format!("{DATA}/pg_tblspc")] {
        for tablespace in files.list(root.as_bytes())? {
            if matches!(tablespace.entry.kind, EntryKind::Dir { .. }) {
                parents.push(holdfast_restore::join_path(
                    &tablespace.path,
                    version.tablespace_directory().as_bytes(),
                ));
            }
        }
    }
    let mut dirs = BTreeMap::from([(0, vec![format!("{DATA}/global").into_bytes()])]);
    for parent in parents {
        for dir in files.list(&parent)? {
            if let Some(oid) = str::from_utf8(&dir.entry.name)
                .ok()
                .and_then(|name| name.parse().ok())
            {
                dirs.entry(oid).or_default().push(dir.path);
            }
        }
    }
    for (oid, dirs) in dirs {
        let mut listing = DatabaseFiles::default();
        for dir in dirs {
            for file in files.list(&dir)? {
                if let EntryKind::File { size, .. } = file.entry.kind {
                    listing.add(&dir, &file.entry.name, size);
                }
            }
        }
        scan.load(&mut files, oid, listing)?;
    }
    Ok(())
}

struct SnapshotFiles<'s> {
    snapshot: &'s Snapshot,
    opener: BlobOpener,
}

impl SnapshotFiles<'_> {
    /// Lists a directory, which need not exist.
    fn list(&mut self, path: &[u8]) -> Result<Vec<holdfast_restore::TreeEntry>> {
        match self.snapshot.list_blocking(&mut self.opener, path) {
            Err(RestoreError::NoSuchPath(_)) => Ok(Vec::new()),
            outcome => outcome,
        }
    }
}

impl BackupFiles for SnapshotFiles<'_> {
    type Error = RestoreError;

    fn read(&mut self, dir: Option<&[u8]>, name: &str, out: &mut dyn Write) -> Result<()> {
        let path = holdfast_restore::join_path(dir.unwrap_or(DATA.as_bytes()), name.as_bytes());
        match self.snapshot.write_file(&mut self.opener, &path, out) {
            Ok(_) | Err(RestoreError::NoSuchPath(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
