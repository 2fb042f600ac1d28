//! Plans PostgreSQL recovery beyond the end of a backup. All WAL that is needed to reach the target is located before
//! anything is written.
//!
//! The restore puts all of that WAL into `pg_wal`. A recovering server tries its `restore_command` first and falls back
//! to `pg_wal`. A command that always fails is therefore enough, and the server needs neither a controller nor an agent
//! during replay.
//!
//! The *path* is the sequence of segments that the server replays. The *replaced cluster* is the one that an in-place
//! restore overwrites; its unarchived WAL may extend the path.

use super::{
    available_wal::AvailableWal,
    old_wal::{self, ClassifiedSegments, OldWal},
    source::WalSource,
    streamed,
    target::{self, NeededWal, TargetLocation, TargetLookup},
    timelines,
};
use crate::restore::{Backup, Note, error::PostgresError, server::Until};
use holdfast_core::{Code, UnixMillis};
use holdfast_postgres::{
    Archive, BackupRange, LastPart, Lsn, NeededRange, Recovery, RecoveryMode, RecoveryTarget, Segment,
    SegmentRun, StandbyLimits, Switch, TargetAction, TargetTimeline, TimelineHistory, TimelineId, WalFile,
    WalPlan, plan_wal,
};
use holdfast_restore::{BlobOpener, Result, read::journal::Journal};
use std::{collections::BTreeSet, sync::atomic::AtomicBool};

/// A `restore_command` that always fails, so that the server falls back to `pg_wal`.
pub const NO_ARCHIVE: &str = "/bin/false";
/// Maximum number of runs of missing segments that a message lists.
const LISTED_RUNS_MAX: usize = 5;

/// The recovery target of a restored cluster, and the archive from which it recovers.
#[derive(Debug, Clone)]
pub struct RecoverTo {
    /// The target and the related recovery settings.
    pub recovery: Recovery,
    /// The source's archived WAL.
    pub journal: Journal,
}

impl RecoverTo {
    /// The state that the server reaches when recovery ends.
    pub fn until(&self) -> Until {
        // Without a target there is nowhere to pause or stop. Only a standby waits, for more WAL.
        match (self.recovery.mode, self.recovery.action) {
            (RecoveryMode::Standby, _) => Until::Reading,
            _ if self.recovery.target == RecoveryTarget::Latest => Until::Ready,
            (_, TargetAction::Promote) => Until::Ready,
            (_, TargetAction::Pause) => Until::Paused,
            (_, TargetAction::Shutdown) => Until::Stopped,
        }
    }
}

/// The timeline and WAL that lead from a backup to the recovery target. All required WAL is available.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPath {
    /// The recovery settings for the server.
    pub recovery: Recovery,
    /// The timeline that leads to the target.
    pub timeline: TimelineId,
    /// The last segment on the path.
    pub reaches: Option<Segment>,
    /// The last segment, if only part of it belongs to the path.
    pub(crate) partial_segment: Option<LastPart>,
    /// Timelines whose history files are copied into `pg_wal` from the replaced cluster.
    pub(crate) unarchived_histories: Vec<TimelineId>,
    /// The journal files that are written to `pg_wal`.
    pub files: Vec<String>,
    /// The total size of those files and of the `taken_over` segments.
    pub bytes: u64,
    /// Describes any WAL that is missing after the target.
    pub missing: Option<String>,
    /// Unarchived segments on the path, which the restore takes over (copies) from the replaced cluster.
    pub taken_over: SegmentSet,
    /// Unused segments that only the replaced cluster has, and that either were waiting to be archived or come after
    /// the end of the path.
    pub left_aside: SegmentSet,
    /// The `left_aside` segments that come after a gap or on a newer timeline, and have not diverged from the archive.
    pub cut_off: SegmentSet,
    /// The replaced cluster's segments that have diverged from the archive, on a timeline that the path has not left.
    pub(crate) diverged: SegmentSet,
    /// Whether the target is a time after the last archived transaction. Nothing then proves that the archive has all
    /// transactions up to that time.
    pub is_open_ended: bool,
    /// No record that begins after this position is replayed. `None` if unknown.
    pub until: Option<Lsn>,
    /// Replay must get past all records that begin up to this position. `None` means all records.
    pub(crate) needed_until: Option<Lsn>,
    /// Replay includes every commit up to this time, according to a stream.
    pub(crate) complete_at: Option<UnixMillis>,
    /// The timeline switches on the path.
    pub switches: Vec<Switch>,
    /// The highest limits in the backup and in the WAL. They are known once the WAL has been restored.
    pub(crate) limits: Option<StandbyLimits>,
    /// Notes for the operator.
    pub notes: Vec<Note>,
}

/// A set of WAL segments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentSet(BTreeSet<Segment>);

impl SegmentSet {
    /// Formats each run of consecutive segments for display.
    pub fn named(&self) -> Vec<String> {
        old_wal::format_runs(&self.0)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Segment> {
        self.0.iter().copied()
    }
}

/// Finds the recovery path through the archive, without restoring anything.
pub async fn find_recovery_path(to: &RecoverTo, backup: &Backup) -> Result<RecoveryPath> {
    let to = to.assembled_for(backup)?;
    let (reader, backup) = (to.journal.reader().clone(), backup.clone());
    reader
        .blocking(move |opener| find(opener, &backup, &to, None, &AtomicBool::new(false)))
        .await
}

/// The time up to which the archived and streamed WAL on the recovery path is complete.
pub async fn covered_until(to: &RecoverTo, backup: &Backup) -> Result<Option<UnixMillis>> {
    let path = find_recovery_path(to, backup).await?;
    let (None, Some(last)) = (path.complete_at, path.reaches) else {
        return Ok(path.complete_at);
    };
    let journal = to.assembled_for(backup)?.journal;
    let reader = journal.reader().clone();
    reader
        .blocking(move |_| {
            WalSource {
                journal: &journal,
                old_wal: None,
            }
            .complete_at(last)
        })
        .await
}

/// Finds the recovery path through the archive and the replaced cluster's WAL. Blocking.
pub(crate) fn find(
    opener: &mut BlobOpener,
    backup: &Backup,
    recover_to: &RecoverTo,
    mut old_wal: Option<&mut OldWal>,
    cancel: &AtomicBool,
) -> Result<RecoveryPath> {
    let manifest = &backup.manifest;
    let (target, requested_timeline) = (&recover_to.recovery.target, recover_to.recovery.timeline);
    let journal = &recover_to.journal;

    // Collect the WAL that is available in the backup, the archive and the replaced cluster.
    let (in_backup, partial_in_backup) = backup_segments(backup, target, journal);
    let mut available = AvailableWal::of(opener, journal, manifest.wal_segment_size, &in_backup)?;
    if let Some(part) = partial_in_backup {
        available.add_backup_partial(part, manifest.stop_lsn);
    }
    let mut unarchived_histories = Vec::new();
    let mut old_segments = ClassifiedSegments::default();
    if let Some(old_wal) = &mut old_wal {
        // An unarchived timeline is followed only if it is requested explicitly.
        if let TargetTimeline::Is(timeline) = requested_timeline
            && !available.histories.contains_key(&timeline)
            && let Some(history) = old_wal.history(timeline)
        {
            available.histories.insert(timeline, history.clone());
            unarchived_histories.push(timeline);
        }
        old_segments = old_wal.classify(opener, journal, &available)?;
        for segment in old_wal.continuing_segments() {
            available.segments.insert(segment).map_err(PostgresError::Way)?;
        }
    }
    let old_wal = old_wal.as_deref();
    let wal = WalSource { journal, old_wal };

    // Choose the timeline to follow.
    let (timeline, mut notes) =
        if requested_timeline == TargetTimeline::Latest && *target != RecoveryTarget::Immediate {
            let (live, notes) = timelines::choose(opener, wal, &available, backup, target)?;
            (available.target_timeline(live, manifest.timeline)?, notes)
        } else {
            (requested_timeline, Vec::new())
        };
    // The archive may use the ID of the backup's timeline for a different timeline. Its WAL is then unusable, and only
    // a recovery to the end of the backup is possible.
    let has_timeline_conflict = available.conflicts_with(&backup.history, timeline);
    if has_timeline_conflict && *target != RecoveryTarget::Immediate {
        return Err(PostgresError::SharedTimeline(manifest.timeline).into());
    }
    if has_timeline_conflict || !available.histories.contains_key(&manifest.timeline) {
        available
            .histories
            .insert(manifest.timeline, backup.history.clone());
    }

    // Plan the segments that lead from the backup along that timeline.
    let range = BackupRange {
        timeline: manifest.timeline,
        start: manifest.start_lsn,
        stop: manifest.stop_lsn,
    };
    let archive = Archive {
        segments: &available.segments,
        partials: &available.partials,
        histories: &available.histories,
    };
    let mut plan = plan_wal(range, archive, target, timeline).map_err(PostgresError::Way)?;
    streamed::adjust(&mut plan, &available, journal, target);
    notes.extend(streamed::tail_note(recover_to));
    // Copy the history files of abandoned, unarchived timelines, so that a promotion does not reuse their IDs: backups
    // of them may exist. A standby gets no such file, because it would follow that timeline.
    if let (Some(old_wal), RecoveryMode::Primary) = (old_wal, recover_to.recovery.mode) {
        let is_abandoned = |id: &TimelineId| *id > plan.timeline && !available.histories.contains_key(id);
        unarchived_histories.extend(old_wal.timelines().into_iter().filter(is_abandoned));
    }

    // Locate the target in those segments, and select the files that are needed to reach it.
    let on_path = segments_on_path(&plan, target, &in_backup);
    let candidates = on_path.iter().chain(&in_backup);
    let lookup = if *target == RecoveryTarget::Latest && !plan.is_whole() {
        // The recovery is refused below. Search for the last transaction before the gap, to offer it as the target.
        let mut to_gap = recover_to.clone();
        to_gap.recovery.target = RecoveryTarget::Time(jiff::Timestamp::MAX);
        let found = target::find(opener, &to_gap, &plan, candidates, wal, (manifest, cancel));
        (found.ok())
            .filter(|lookup| matches!(lookup.location, TargetLocation::NotFound(_)))
            .unwrap_or_else(|| TargetLocation::Unknown.into())
    } else {
        target::find(opener, recover_to, &plan, candidates, wal, (manifest, cancel))?
    };
    let needed = NeededWal::of(lookup.location, recover_to, &plan, on_path, &in_backup);
    let mut files = available.files(&needed.segments, &plan, journal);
    if has_timeline_conflict {
        let timeline_prefix = format!("{:08X}", manifest.timeline.get());
        files.retain(|name| !name.starts_with(&timeline_prefix));
    }
    let is_only_in_old_wal =
        |segment: &Segment| old_wal.is_some_and(|old_wal| old_wal.continues_archive(*segment));
    let from_old_wal: BTreeSet<Segment> = needed
        .segments
        .iter()
        .copied()
        .filter(is_only_in_old_wal)
        .collect();
    let missing = check_reachable(&plan, recover_to, wal, lookup, manifest.stop_lsn)?;
    if let TargetLocation::NotFound(last) = lookup.location {
        notes.push(open_end_note(last));
    }
    if recover_to.recovery.mode == RecoveryMode::Standby && timeline != TargetTimeline::Latest {
        notes.push(Note {
            code: Code::Problem,
            text: format!("the standby stays on timeline {}", plan.timeline),
            next: "after a failover, set its recovery_target_timeline to the new primary's timeline".into(),
        });
    }

    // Determine where replay stops.
    let recovery = lookup
        .as_lsn_target(&recover_to.recovery, manifest.stop_lsn)
        .unwrap_or_else(|| recover_to.recovery.clone());
    // The position after which nothing is replayed.
    let until = match recovery.target {
        // A server that pauses or shuts down at its target can later be told to replay further.
        _ if recovery.action != TargetAction::Promote => None,
        // The requested target was converted to an LSN above.
        RecoveryTarget::Lsn(lsn) if recovery.target != *target => Some(lsn),
        _ => lookup.reached,
    };
    // Whether only the WAL up to the end of the backup must be valid. That includes a path that ends in the last
    // segment of a standby's backup, because the standby kept writing to that segment while it was read.
    let ends_with_backup = *target == RecoveryTarget::Immediate
        || needed
            .part
            .is_some_and(|part| Some(part.segment) == partial_in_backup && !wal.has(part.segment));
    let switches = available
        .histories
        .get(&plan.timeline)
        .into_iter()
        .flat_map(TimelineHistory::switches);

    // Classify the replaced cluster's segments that the path does not use.
    let (left_aside, cut_off) = unused_segments(
        (plan.timeline, needed.reaches),
        &old_segments,
        &from_old_wal,
        |segment| old_wal.is_some_and(|old_wal| old_wal.is_ready(segment)),
    );
    // The unused segments that have diverged, plus those that conflict with the stream.
    let mut diverged: BTreeSet<Segment> = left_aside.intersection(&old_segments.diverged).copied().collect();
    diverged.extend(old_segments.overwritten.iter().copied());
    diverged.retain(|segment| segment.timeline() >= plan.timeline);
    let mut path = RecoveryPath {
        recovery: Recovery {
            timeline: timeline_setting(&plan, manifest.timeline, &recovery, timeline),
            ..recovery
        },
        is_open_ended: matches!(lookup.location, TargetLocation::NotFound(_)),
        until,
        needed_until: if ends_with_backup {
            manifest.stop_lsn.checked_sub(1)
        } else {
            lookup.reached.or(streamed::last_byte(needed.part, &available))
        },
        complete_at: streamed::complete_at(&plan, &available, recover_to),
        switches: switches.filter(|switch| switch.at > manifest.start_lsn).collect(),
        limits: None,
        notes,
        timeline: plan.timeline,
        reaches: needed.reaches,
        partial_segment: needed.part,
        unarchived_histories,
        bytes: files
            .iter()
            .filter_map(|name| Some(journal.files().get(name)?.len))
            .chain(
                from_old_wal
                    .iter()
                    .map(|segment| u64::from(segment.size().bytes())),
            )
            .sum(),
        files,
        missing,
        taken_over: SegmentSet(from_old_wal),
        left_aside: SegmentSet(left_aside),
        cut_off: SegmentSet(cut_off),
        diverged: SegmentSet(diverged),
    };
    let has_later_wal = streamed::known_end(&plan, &available).is_none_or(|end| end > manifest.stop_lsn);
    let stops_at_backup_end = path.recovery.target == RecoveryTarget::Lsn(manifest.stop_lsn)
        && matches!(target, RecoveryTarget::Time(_));
    if backup.is_of_standby && (*target == RecoveryTarget::Immediate || stops_at_backup_end && !has_later_wal)
    {
        end_without_target(&mut path, backup);
    }
    Ok(path)
}

/// Makes a recovery to the end of a standby's backup stop there because its WAL ends. A server recognises that target
/// only at the following record, which an idle standby has not received.
fn end_without_target(path: &mut RecoveryPath, backup: &Backup) {
    let (recovery, manifest) = (&mut path.recovery, &backup.manifest);
    let may_get_more_wal = recovery.mode == RecoveryMode::Standby || recovery.restore_command != NO_ARCHIVE;
    if may_get_more_wal || recovery.action != TargetAction::Promote {
        return;
    }
    let (size, end) = (manifest.wal_segment_size, manifest.stop_lsn);
    if recovery.target == RecoveryTarget::Immediate && size.offset_at(end) > 0 {
        let segment = size.segment_at(manifest.timeline, end);
        path.partial_segment = Some(LastPart {
            segment,
            until: Some(end),
        });
    }
    (recovery.target, recovery.inclusive) = (RecoveryTarget::Latest, true);
}

/// The note for a time target that no later transaction follows.
fn open_end_note(last: Option<jiff::Timestamp>) -> Note {
    Note {
        code: Code::Problem,
        text: format!(
            "{}; the server recovers all archived WAL",
            PostgresError::NothingLater { last }
        ),
        next: "no action is needed if the original server was idle then; otherwise make it archive the rest \
             (SELECT pg_switch_wal()), and restore again"
            .into(),
    }
}

/// Returns the sets `left_aside` and `cut_off` of a `RecoveryPath` that ends in the segment `reaches` of `timeline`.
///
/// `left_aside` holds the replaced cluster's unused segments that are beyond the path or were waiting to be archived.
/// `cut_off` holds the segments beyond the path that only a gap, or a timeline unknown to the archive, keeps off it.
fn unused_segments(
    (timeline, reaches): (TimelineId, Option<Segment>),
    old: &ClassifiedSegments,
    from_old_wal: &BTreeSet<Segment>,
    is_ready: impl Fn(Segment) -> bool,
) -> (BTreeSet<Segment>, BTreeSet<Segment>) {
    // Every segment of a newer timeline is beyond the path, wherever that timeline began.
    let is_beyond = |segment: &Segment| segment.timeline() >= timeline && Some(*segment) > reaches;
    let is_unused = |segment: &Segment| !from_old_wal.contains(segment);
    let all = old
        .continuing
        .union(&old.diverged)
        .chain(&old.disconnected)
        .copied();
    let unused = all
        .filter(is_unused)
        .filter(|segment| is_beyond(segment) || is_ready(*segment));
    let disconnected = old.disconnected.iter().copied();
    (
        unused.collect(),
        disconnected.filter(is_unused).filter(is_beyond).collect(),
    )
}

/// Returns the complete segments that the backup contains, and the partial segment in which a standby's backup ends.
/// The partial segment is returned only if recovery stops at the end of the backup, or if the archive has no complete
/// segment from that position on.
fn backup_segments(
    backup: &Backup,
    target: &RecoveryTarget,
    journal: &Journal,
) -> (Vec<Segment>, Option<Segment>) {
    let manifest = &backup.manifest;
    let size = manifest.wal_segment_size;
    let segments = size.segments_between(manifest.timeline, manifest.start_lsn, manifest.stop_lsn);
    let mut segments: Vec<Segment> = segments.collect();
    if !backup.is_of_standby {
        return (segments, None);
    }
    let last = segments.pop().filter(|last| {
        let continues_backup = |name: &String| {
            matches!(WalFile::parse(name, size), Ok(WalFile::Segment(archived))
                if archived.number() >= last.number() && archived.timeline() >= last.timeline())
        };
        *target == RecoveryTarget::Immediate || !journal.files().keys().any(continues_backup)
    });
    (segments, last)
}

impl Backup {
    /// Whether a recovery along this timeline can start from this backup.
    pub fn is_on(&self, history: &TimelineHistory) -> bool {
        history.holds_until(self.manifest.timeline, self.manifest.stop_lsn)
    }
}

/// The `recovery_target_timeline` for the server. The timeline is given by ID, so that the server follows exactly the
/// one whose WAL was found. The backup's own timeline needs no ID. A standby keeps `latest`, to follow the timelines
/// that its primary begins later.
fn timeline_setting(
    plan: &WalPlan,
    backup_timeline: TimelineId,
    recovery: &Recovery,
    requested: TargetTimeline,
) -> TargetTimeline {
    if recovery.mode == RecoveryMode::Standby && requested == TargetTimeline::Latest {
        return TargetTimeline::Latest;
    }
    if plan.timeline == backup_timeline || recovery.target == RecoveryTarget::Immediate {
        TargetTimeline::Current
    } else {
        TargetTimeline::Is(plan.timeline)
    }
}

/// Refuses a target that no server could reach. If WAL is missing only after the target, returns a description of the
/// gap.
fn check_reachable(
    plan: &WalPlan,
    recover_to: &RecoverTo,
    wal: WalSource<'_>,
    lookup: TargetLookup,
    end_of_backup: Lsn,
) -> Result<Option<String>> {
    let target = &recover_to.recovery.target;
    let missing = || format_missing(&plan.missing, plan);
    match lookup.location {
        // The target is before any gap. The gap matters only to a server that pauses or shuts down at the target,
        // because it can later be told to continue.
        TargetLocation::InSegment(_)
            if plan.is_whole() || recover_to.recovery.action == TargetAction::Promote =>
        {
            return Ok(None);
        }
        TargetLocation::InSegment(_) => return Ok(Some(missing())),
        TargetLocation::BeforeBackupEnd => return Err(PostgresError::TooEarly.into()),
        TargetLocation::NotFound(_) | TargetLocation::Unknown => {}
    }
    let target_time = match target {
        RecoveryTarget::Time(time) => UnixMillis::try_from(time.as_millisecond()).ok(),
        _ => None,
    };
    // The WAL covers only the time until its last segment was written. Use that time and not the time of archiving,
    // which may be much later.
    let written_at = match (target_time, plan.reaches) {
        (Some(_), Some(last_segment)) => wal.complete_at(last_segment)?,
        _ => None,
    };
    if !plan.is_whole() {
        // A gap is acceptable only if the WAL before it was written at or after the target time.
        return match (target_time, written_at) {
            (Some(target_time), Some(written_at))
                if target_time <= written_at && lookup.location == TargetLocation::Unknown =>
            {
                Ok(Some(missing()))
            }
            _ => Err(PostgresError::WalMissing {
                missing: match (lookup.location, lookup.last_before) {
                    (TargetLocation::NotFound(Some(time)), Some(lsn)) if lsn >= end_of_backup => format!(
                        "{}; --lsn {lsn} recovers up to the last transaction before the gap, at {time}",
                        missing()
                    ),
                    (TargetLocation::NotFound(_), Some(_)) => {
                        format!("{}; --immediate recovers up to the end of the backup", missing())
                    }
                    _ => missing(),
                },
                reaches: plan.reaches.map(|segment| segment.to_string()),
            }
            .into()),
        };
    }
    // A target time after the end of the WAL is refused. `None` is less than any time, so other kinds of target pass.
    if target_time > written_at {
        let newest = written_at.and_then(holdfast_core::timestamp);
        return Err(PostgresError::NotThatFar { newest }.into());
    }
    match lookup.location {
        // No transaction follows the target time, but the last segment was written after it. So the server was idle,
        // and nothing is missing.
        TargetLocation::NotFound(_) if target_time.is_some() && lookup.last_before.is_some() => Ok(None),
        TargetLocation::NotFound(last) => Err(target::not_found_error(target, last).into()),
        _ => Ok(None),
    }
}

/// Formats runs of missing segments for a message.
fn format_missing(missing: &[SegmentRun], plan: &WalPlan) -> String {
    let size = plan
        .reaches
        .map_or(holdfast_postgres::SegmentSize::MIN, Segment::size);
    let name = |timeline, number| {
        Segment::new(timeline, number, size).map_or_else(String::new, |segment| segment.to_string())
    };
    let runs = missing.iter().map(|run| {
        if run.first == run.last {
            name(run.timeline, run.first)
        } else {
            format!(
                "{} to {}",
                name(run.timeline, run.first),
                name(run.timeline, run.last)
            )
        }
    });
    holdfast_restore::list_first(&runs.collect::<Vec<_>>(), LISTED_RUNS_MAX)
}

/// The segments on the path that the backup does not contain, whether or not they are archived.
fn segments_on_path(plan: &WalPlan, target: &RecoveryTarget, in_backup: &[Segment]) -> BTreeSet<Segment> {
    let in_backup: BTreeSet<Segment> = in_backup.iter().copied().collect();
    let size = plan.reaches.map(Segment::size);
    let mut found = BTreeSet::new();
    for NeededRange { any_of, first, last } in &plan.needs {
        let reaches = plan.reaches.map(Segment::number);
        let mut last = last.or(reaches).unwrap_or(*first);
        if !plan.is_whole() {
            last = last.min(reaches.unwrap_or(last));
        }
        if matches!(target, RecoveryTarget::Lsn(_)) {
            // Include one more segment, because the record at the target may end there. After a WAL switch, that record
            // even begins there.
            last += 1;
        }
        for number in *first..=last {
            let on_any = any_of
                .iter()
                .filter_map(|timeline| Segment::new(*timeline, number, size?));
            found.extend(on_any);
        }
    }
    found.extend(plan.part.map(|part| part.segment));
    found.difference(&in_backup).copied().collect()
}
