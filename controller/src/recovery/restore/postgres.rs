//! Determines the base backup, recovery target and recovery point of a PostgreSQL restore step.

use super::{Bounds, SourceRestore, choice::SnapshotChoice};
use crate::{
    catalog::{
        Queries, keys,
        model::{JournalFile, RecoverySpec, Replay, ReplayedWal, Snapshot, Source},
        paged,
        query::ranges::RangeQueries as _,
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    lineage::{continuations, describe_second_primary, lineage_of},
    scheduling::second_primary,
};
use holdfast_core::{Generation, RANGE_ENTRY_PREFIX, SourceRef, StreamRange, UnixMillis, timestamp};
use holdfast_postgres::{
    ArchiveState, ArchivedFile, BaseBackup, Limit, Lsn, Recoverable, StreamedWal, recoverable,
};

/// Maximum number of backups that are tried as the base for WAL replay.
const BASE_CANDIDATES_MAX: usize = 16;
/// The length of a WAL segment's name. The names of other archived files are shorter or longer.
const SEGMENT_NAME_LEN: usize = 24;

/// Selects the newest backup from which the archived WAL can be replayed. A newer one may be on an abandoned timeline,
/// or come from a lagging standby and precede a gap.
pub(super) fn select(
    view: &impl Queries,
    tails: &TailSpans,
    source: &Source,
    bounds: Bounds,
    warnings: &mut Vec<String>,
) -> Result<Snapshot> {
    // Replay leads to the same state from every base, so an anomaly is no reason to use an older one. Hence
    // `accepts_loss` is `true`.
    let mut choice = SnapshotChoice::read(view, source, bounds, true)?;
    let generation = |snapshot: &Snapshot| Generation::of_snapshot(snapshot.sequence);
    let newest_generation = choice.usable().next().map(|(_, snapshot)| generation(snapshot));
    let same_generation = choice
        .usable()
        .filter(|(_, snapshot)| Some(generation(snapshot)) == newest_generation);
    let examined: Vec<usize> = same_generation
        .map(|(index, _)| index)
        .take(BASE_CANDIDATES_MAX)
        .collect();
    for &index in &examined {
        choice.inputs[index].candidate.gap =
            is_dead_end(view, tails, source, &choice.snapshots[index], bounds)?;
        if choice.inputs[index].candidate.is_sound(choice.rule) {
            break;
        }
    }
    choice.restrict(&examined);
    choice.take_selected(warnings)
}

/// Selects the newest backup that is on `timeline`, or that is on an earlier timeline and finished before `timeline`
/// began. The agent verifies that the earlier timeline is an ancestor.
pub(super) fn select_on_timeline(
    view: &impl Queries,
    source: &Source,
    timeline: u32,
    bounds: Bounds,
    warnings: &mut Vec<String>,
) -> Result<Snapshot> {
    // A WAL segment's name starts with its timeline, so names sort by timeline.
    let prefix = format!("{timeline:08X}");
    let history = format!("{prefix}.history");
    let (mut choice, name) = (SnapshotChoice::read(view, source, bounds, true)?, &source.source);
    let mut suitable = Vec::new();
    for (index, snapshot) in choice.usable() {
        let Some(wal) = &snapshot.wal else { continue };
        let history_file = view.journal_file(name, Generation::of_snapshot(snapshot.sequence), &history)?;
        let precedes_timeline =
            wal.last < prefix && history_file.is_some_and(|file| snapshot.finished_at <= file.at);
        if precedes_timeline || wal.last.starts_with(&prefix) {
            suitable.push(index);
        }
    }
    if suitable.is_empty() && choice.usable().next().is_some() {
        return Err(super::not_found(format!(
            "no backup of {name} leads to timeline {timeline}; correct `timeline` in the step"
        )));
    }
    choice.restrict(&suitable);
    choice.take_selected(warnings)
}

/// Determines where WAL replay ends. Returns `None` if there is no archive, so that the restore ends with the backup.
pub(super) fn recovery_target(
    view: &impl Queries,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    restore: &SourceRestore<'_>,
    snapshot: &Snapshot,
    warnings: &mut Vec<String>,
) -> Result<Option<RecoverySpec>> {
    let (source, bounds) = (restore.source, restore.bounds);
    let name = &source.source;
    let generation = Generation::of_snapshot(snapshot.sequence);
    let streamed_until = streamed_wal(
        view,
        tails,
        &snapshot.source,
        generation,
        bounds.known_until,
        |_| true,
    )?
    .last_time();
    let has_archive =
        streamed_until.is_some() || !view.journal_files(name, generation, None, 1)?.items.is_empty();
    // Even stopping at the end of the backup needs PostgreSQL recovery: the server needs a new timeline, or it would
    // archive under existing names.
    let end_of_backup = has_archive.then(|| spec("immediate", String::new()));
    if restore.replay == Replay::Snapshot {
        return Ok(end_of_backup);
    }
    // A step that names a timeline stays in the backup's generation.
    let follows_survivor = restore.settings.timeline.is_none();
    let later = continuations(view, source, generation)?;
    let last = later
        .last()
        .filter(|_| follows_survivor)
        .map_or(generation, |(last, _)| *last);
    let streamed_until =
        streamed_until.max(streamed_wal(view, tails, name, last, bounds.known_until, |_| true)?.last_time());
    if let Some((agent, copy)) = second_primary(source, fleet)
        && follows_survivor
        && bounds.target.is_none()
        && !restore.settings.accept_loss
    {
        let (text, remedy) = describe_second_primary(name, agent, &copy);
        return Err(Error::conflict(format!(
            "{name} is {text}; {remedy}; to restore without that server's commits, set `accept_loss: true` in the step"
        )));
    }
    // The time of the newest WAL after the backup, whether it was archived as a segment or streamed.
    let archived_until = (segments(view, snapshot, bounds.known_until)?.iter())
        .map(|file| written_at(file).min(file.at))
        .chain(streamed_until.filter(|until| *until >= snapshot.started_at))
        .max();
    let needs_whole_archive = bounds.target.is_none_or(|target| Some(target) > archived_until);
    if last != source.generation() {
        warnings.push(format!(
            "the journal of {name} was reset after this backup; WAL archived after the reset is not recovered"
        ));
    } else if needs_whole_archive {
        check_spools(source, restore.accepts_spool_loss, warnings)?;
    }
    let Some(archived_until) = archived_until else {
        warnings.push(format!(
            "no WAL of {name} is archived after its backup, so later commits are missing"
        ));
        return Ok(end_of_backup);
    };
    let Some(target) = bounds.target else {
        return Ok(Some(spec("latest", String::new())));
    };
    if needs_whole_archive {
        warnings.push(format!("the archived WAL of {name} ends before the target time"));
    }
    // Name a time even if the archive ends before the target. With `latest`, WAL that arrives before the job starts
    // could be replayed past the target.
    let until = target.min(archived_until);
    if until <= snapshot.finished_at {
        return Ok(end_of_backup);
    }
    let time = timestamp(until).ok_or_else(|| Error::invalid("the target time is out of range"))?;
    Ok(Some(spec("time", time.to_string())))
}

/// Translates the end of replay from the database host's clock into catalog time, erring towards the past.
pub(super) fn replayed_until(
    view: &impl Queries,
    tails: &TailSpans,
    snapshot: &Snapshot,
    replayed: ReplayedWal,
) -> Result<UnixMillis> {
    let generation = Generation::of_snapshot(snapshot.sequence);
    let segments = segments(view, snapshot, UnixMillis::MAX)?;
    // Estimate how far the host's clock is ahead of catalog time. The backup began after its session opened, so the
    // difference between the two start times is an upper bound for the offset at that moment.
    let offset_at_backup = replayed.backup_started_at.saturating_sub(snapshot.started_at);
    // A segment whose write time is after its arrival time shows a larger offset: the host's clock has moved since the
    // backup, or another host of the source has a clock that is further ahead.
    let clock_offset = (segments.iter())
        .map(|file| written_at(file).saturating_sub(file.at))
        .fold(offset_at_backup, u64::max);
    let last_arrival = (segments.iter().map(|file| file.at))
        .chain(
            streamed_wal(view, tails, &snapshot.source, generation, UnixMillis::MAX, |_| {
                true
            })?
            .last_time(),
        )
        .fold(snapshot.finished_at, u64::max);
    Ok(replayed.until.saturating_sub(clock_offset).min(last_arrival))
}

/// Refuses the step if an agent spools the source's WAL, unless the step accepts loss. A spool may hold WAL that the
/// archive lacks. In a disaster its agent cannot be asked, so a plan must accept that in advance.
fn check_spools(source: &Source, is_accepted: bool, warnings: &mut Vec<String>) -> Result<()> {
    // `journal.tails` holds the spool records: one for each agent that spools this source's WAL.
    let Some(spool) = source.journal.iter().flat_map(|journal| &journal.tails).next() else {
        return Ok(());
    };
    let (name, agent) = (&source.source, &spool.agent);
    let problem = format!(
        "agent {agent} spools the WAL of {name}, and WAL that is still in its spool is not recovered"
    );
    if is_accepted {
        warnings.push(problem);
        return Ok(());
    }
    Err(Error::conflict(format!(
        "{problem}; set `accept_loss: true` in the step or, if that spool is permanently lost, run: \
             holdfastctl journal give-up {name} --agent {agent}"
    )))
}

/// Whether replay from `snapshot` stops at a WAL gap or on an abandoned timeline.
fn is_dead_end(
    view: &impl Queries,
    tails: &TailSpans,
    source: &Source,
    snapshot: &Snapshot,
    bounds: Bounds,
) -> Result<bool> {
    let later = continuations(view, source, Generation::of_snapshot(snapshot.sequence))?;
    let end = Lsn(snapshot.wal.as_ref().map_or(0, |wal| wal.stop_lsn));
    if later.iter().any(|(_, inheritance)| end > inheritance.fork) {
        return Ok(true);
    }
    // Forks and gaps after the target do not matter.
    let found = recoverable_from(view, tails, snapshot, bounds.finished_by())?;
    Ok(found.is_some_and(|found| matches!(found.limit, Limit::Forked(_) | Limit::Gap(_))))
}

/// Determines how far the WAL that had arrived by `until` can be replayed from a backup.
pub(super) fn recoverable_from(
    view: &impl Queries,
    tails: &TailSpans,
    snapshot: &Snapshot,
    until: UnixMillis,
) -> Result<Option<Recoverable>> {
    let Some(wal) = snapshot.wal.clone() else {
        return Ok(None);
    };
    let generation = Generation::of_snapshot(snapshot.sequence);
    let damaged = view.damaged_pages(&snapshot.source)?;
    let is_intact = |file: &JournalFile| !damaged.contains(&file.page);
    let mut segments = segments(view, snapshot, until)?;
    segments.retain(is_intact);
    let streamed = streamed_wal(view, tails, &snapshot.source, generation, until, is_intact)?;
    let archive = ArchiveState {
        last_at: segments
            .iter()
            .map(|file| file.at)
            .max()
            .max(streamed.last_time()),
        streamed,
        files: (segments.into_iter())
            .map(|file| ArchivedFile {
                written_at: Some(written_at(&file)),
                name: file.name,
                len: file.len,
                at: file.at,
            })
            .collect(),
        lineage: lineage_of(view, &snapshot.source, generation)?.before_rollbacks_after(until),
        ..ArchiveState::default()
    };
    let backup = BaseBackup {
        first: wal.first,
        last: wal.last,
        stop: Lsn(wal.stop_lsn),
        finished_at: snapshot.finished_at,
    };
    Ok(recoverable(&backup, &archive, snapshot.finished_at))
}

/// The segments from the backup's first one onwards, including later timelines, that had arrived by `until`.
pub(super) fn segments(
    view: &impl Queries,
    snapshot: &Snapshot,
    until: UnixMillis,
) -> Result<Vec<JournalFile>> {
    let (source, generation) = (&snapshot.source, Generation::of_snapshot(snapshot.sequence));
    let first = snapshot.wal.as_ref().map(|wal| wal.first.as_str());
    let mut files = Vec::new();
    if let Some(first) = first {
        files.extend(view.journal_file(source, generation, first)?);
    }
    let start = first.map(|first| keys::journal_file(source, generation, first));
    let later = paged(|after, limit| view.journal_files(source, generation, after, limit));
    files.extend(later.after(start).into_vec()?);
    files.retain(|file| file.name.len() == SEGMENT_NAME_LEN && file.at <= until);
    Ok(files)
}

/// The streamed WAL that had arrived by `until`.
fn streamed_wal(
    view: &impl Queries,
    tails: &TailSpans,
    source: &SourceRef,
    generation: Generation,
    until: UnixMillis,
    is_included: impl Fn(&JournalFile) -> bool,
) -> Result<StreamedWal> {
    let mut ranges = tails.get(source, generation);
    ranges.retain(|range| range.last_time <= until);
    let entries = paged(|after, limit| view.journal_files(source, generation, after, limit))
        .after(Some(keys::journal_file(source, generation, RANGE_ENTRY_PREFIX)));
    ranges.extend(entries.select(|file| {
        StreamRange::from_entry_name(&file.name).filter(|_| file.at <= until && is_included(&file))
    })?);
    Ok(StreamedWal::new(ranges))
}

/// When the server last wrote to the file, by its own clock. Older agents do not report this time, so the file's
/// arrival time is used instead.
pub(super) fn written_at(file: &JournalFile) -> UnixMillis {
    if file.written_at == 0 {
        file.at
    } else {
        file.written_at
    }
}

fn spec(target: &str, value: String) -> RecoverySpec {
    RecoverySpec {
        target: target.into(),
        value,
        timeline: "latest".into(),
    }
}
