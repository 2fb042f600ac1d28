//! Measures the WAL that a recovery of a PostgreSQL source replays, and decides when an *extra backup* may shorten it.
//! Everything is computed from the catalog on demand, so a new leader needs no state of its own.

use crate::{
    catalog::{
        Queries, keys,
        merges::is_deletion_paused,
        model::{Snapshot, Source, Verdict},
        paged,
        query::groups::{Condition, GroupQueries as _},
        registration::RegistrationQueries as _,
    },
    error::Result,
    fleet::Fleet,
    policies::Policies,
    retention::deletion_suspension,
    scheduling::{backup_agent, forecast_schedule, next_group_run},
    selection::newest_base,
};
use holdfast_core::{Generation, UnixMillis, is_range_entry};
use holdfast_policy::{ExtraRun, MEASURABLE_BYTES, Timing, WalVolume, max_replay_under_load};
use holdfast_postgres::{Lsn, Segment, SegmentSize};
use std::collections::HashMap;

/// Maximum number of packs that are examined to find the stored size of WAL.
const PACKS_MAX: usize = 10_000;

/// When a source may have its next extra backup.
pub(crate) struct Pace {
    pub last_run: Option<ExtraRun>,
    /// Whether the policy's window is closed.
    pub is_window_closed: bool,
    pub may_start: bool,
}

/// The snapshot from which the current journal is replayed.
pub(crate) fn base(view: &impl Queries, source: &Source) -> Result<Option<Snapshot>> {
    let newest = newest_base(view, &source.source, |_| true)?;
    Ok(newest.filter(|newest| Generation::of_snapshot(newest.sequence) == source.generation()))
}

/// Returns `None` while extra backups are suspended: nothing is scheduled, retention could not thin them, or the
/// scheduled run needs its turn.
pub(crate) fn pace(
    view: &impl Queries,
    policies: &Policies,
    source: &Source,
    base: &Snapshot,
    now: UnixMillis,
) -> Result<Option<Pace>> {
    let Some(forecast) = forecast_schedule(view, policies, source, now)? else {
        return Ok(None);
    };
    let (policy, last_run) = (&forecast.policy.policy, forecast.plan.extra_run);
    // The newest snapshot counts too, so that one slow extra backup does not suspend all later ones.
    let base_ms = base.finished_at.saturating_sub(base.started_at);
    let would_end = now.saturating_add(last_run.map_or(0, |run| run.duration_ms().min(base_ms)));
    // An extra backup must neither delay the scheduled run nor hide its failure.
    let is_suspended = forecast.is_due(would_end)
        || is_group_due(view, policies, source, now, would_end)?
        || forecast.plan.failures > 0
        || forecast.obstacle.is_some()
        || (!policy.is_scheduled() && policy.run_after.is_none())
        || view.registration(&source.source)?.is_withdrawn
        || is_deletion_paused(view)?
        || deletion_suspension(view, std::slice::from_ref(base))?.is_some();
    let is_window_closed = forecast.timetable().opens(now) > now;
    Ok((!is_suspended).then_some(Pace {
        last_run,
        is_window_closed,
        may_start: !is_window_closed
            && last_run.is_none_or(|run| run.next_start(base.started_at, now) <= now),
    }))
}

/// The amount of WAL from which an extra backup starts now, given the source's `max_replay`.
pub(crate) fn current_limit(
    source: &Source,
    max_replay: u64,
    wal: &WalVolume,
    fleet: &dyn Fleet,
    now: UnixMillis,
) -> u64 {
    let is_under_pressure = backup_agent(source, fleet).is_ok_and(|agent| fleet.is_under_pressure(&agent));
    if is_under_pressure || wal.is_growing(now) {
        max_replay_under_load(max_replay, &source.timings)
    } else {
        max_replay
    }
}

/// Whether a run of the source's group is in progress, or starts before `until`.
fn is_group_due(
    view: &impl Queries,
    policies: &Policies,
    source: &Source,
    now: UnixMillis,
    until: UnixMillis,
) -> Result<bool> {
    let Some(group) = view.group_of(&source.source)? else {
        return Ok(false);
    };
    let newest = view.find_group_run(&group.spec.name, |_| true)?;
    Ok(
        newest.is_some_and(|newest| newest.condition == Condition::Running)
            || next_group_run(policies, &group, now).is_some_and(|run| run.begins <= until),
    )
}

/// Measures the WAL after the start of `base`. Less than `precise_from` bytes are counted as full segments.
pub(crate) fn wal_since(view: &impl Queries, base: &Snapshot, precise_from: u64) -> Result<WalVolume> {
    wal_until(view, base, (Lsn(u64::MAX), UnixMillis::MAX), precise_from)
}

/// Like `wal_since`, for the WAL before a position that was archived before a time.
fn wal_until(
    view: &impl Queries,
    base: &Snapshot,
    (end, archived_until): (Lsn, UnixMillis),
    precise_from: u64,
) -> Result<WalVolume> {
    let Some(wal) = &base.wal else {
        return Ok(WalVolume::default());
    };
    let (name, generation) = (&base.source, Generation::of_snapshot(base.sequence));
    let later = paged(|after, limit| view.journal_files(name, generation, after, limit))
        .after(Some(keys::journal_file(name, generation, &wal.first)));
    let first = view.journal_file(name, generation, &wal.first)?;
    let mut segments = Vec::new();
    for file in first.map(Ok).into_iter().chain(later.page_size(64).growing()) {
        let file = file?;
        // Range entries sort after all segments, and hold at most the unfinished one.
        if is_range_entry(&file.name) {
            break;
        }
        let segment = SegmentSize::new(file.len).and_then(|size| Segment::parse(&file.name, size));
        // Older files belong to an abandoned timeline, or follow a lagging standby. No backup would make them obsolete.
        if segment.is_ok_and(|segment| segment.start() < end)
            && (base.started_at..archived_until).contains(&file.at)
        {
            segments.push((
                file.len,
                if file.written_at > 0 {
                    file.written_at
                } else {
                    file.at
                },
            ));
        }
    }
    let mut volume = WalVolume::of(&segments);
    volume.stored_bytes = if volume.segment_bytes < precise_from {
        Some(volume.segment_bytes)
    } else {
        stored_wal(view, base, archived_until, volume.stored_when_full())?
    };
    Ok(volume)
}

/// Sums the packs that the source's journal has received between the start of `base` and `until`, and stops at `enough`
/// bytes. Returns `None` if the sum cannot be determined.
fn stored_wal(view: &impl Queries, base: &Snapshot, until: UnixMillis, enough: u64) -> Result<Option<u64>> {
    let session = view.job(base.job)?.and_then(|job| job.session);
    let Some(session) = session.map(|id| view.session(id)).transpose()?.flatten() else {
        return Ok(None);
    };
    // Packs sort by the index of their registration, and the fence is the index at which the session was opened.
    let packs = paged(|after, limit| view.packs_of(base.vault, after, limit)).after(Some(keys::pack(
        base.vault,
        session.fence,
        0,
    )));
    let (mut bytes, mut writes_wal) = (0, HashMap::new());
    for (count, pack) in packs.page_size(64).growing().enumerate() {
        let pack = pack?;
        // Garbage collection may have moved WAL into a pack of its own.
        let Some(id) = pack.session.filter(|_| count < PACKS_MAX) else {
            return Ok(None);
        };
        let is_wal = match writes_wal.get(&id) {
            Some(is_wal) => *is_wal,
            None => {
                (view.session(id)?).is_none_or(|writer| writer.is_journal && writer.source == base.source)
            }
        };
        writes_wal.insert(id, is_wal);
        if is_wal && pack.registered_at < until {
            bytes += pack.len;
        }
        if bytes >= enough {
            break;
        }
    }
    Ok(Some(bytes))
}

/// Returns the measurements of the source's last test restore, unless they are recorded already or cannot be
/// determined.
pub(crate) fn unrecorded_timing(view: &impl Queries, source: &Source) -> Result<Option<Timing>> {
    let is_recorded = |at| source.timings.first().is_some_and(|timing| timing.at == at);
    let test =
        (source.last_test.as_ref()).filter(|test| test.verdict != Verdict::Failed && !is_recorded(test.at));
    let Some(test) = test.filter(|_| source.postgres.is_some()) else {
        return Ok(None);
    };
    let end = (test.recovered.as_ref()).and_then(|recovered| recovered.lsn.parse::<Lsn>().ok());
    let (Some(end), Some(job), Some(snapshot)) = (end, view.job(test.job)?, view.snapshot(test.snapshot)?)
    else {
        return Ok(None);
    };
    let is_pruned = (source.journal.as_ref().zip(snapshot.wal.as_ref()))
        .is_some_and(|(journal, wal)| journal.is_pruned(&wal.first));
    // An imported snapshot has no known size.
    let report =
        (job.outcome.and_then(|outcome| outcome.test)).filter(|_| !is_pruned && snapshot.stats.bytes > 0);
    let Some(report) = report else {
        return Ok(None);
    };
    let wal = wal_until(view, &snapshot, (end, job.started_at), MEASURABLE_BYTES)?;
    Ok(wal.known_bytes().map(|wal_bytes| Timing {
        at: test.at,
        data_bytes: snapshot.stats.bytes,
        wal_bytes,
        restore_ms: report.restore_ms,
        replay_ms: report.recover_ms,
    }))
}
