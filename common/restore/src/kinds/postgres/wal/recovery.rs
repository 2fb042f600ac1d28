//! Recovery beyond the end of a backup: the WAL on the way is found before anything is written, and put where the server
//! looks for it.
//!
//! All of it goes into `pg_wal`. A server in recovery asks its `restore_command` first and takes what lies there when that
//! has none: so a command that never has any is enough, and the server needs neither a controller nor an agent while it
//! replays.

use super::{
    available_wal::Known,
    old_wal::{self, OldWal, Sorted},
    source::WalSource,
    streamed,
    target::{self, End, Lookup, Needed},
    timelines,
};
use crate::{
    BlobOpener, Result,
    error::postgres::PostgresError,
    kinds::postgres::{Backup, Note, server::Until},
    read::journal::Journal,
};
use holdfast_core::UnixMillis;
use holdfast_postgres::{
    Archive, BackupRange, LastPart, Lsn, Need, Recovery, RecoveryMode, RecoveryTarget, Run, Segment, Switch,
    TargetAction, TargetTimeline, TimelineHistory, TimelineId, WalFile, WalPlan, plan_wal,
};
use std::{collections::BTreeSet, sync::atomic::AtomicBool};

/// Never has a file: servers then look into `pg_wal`.
pub const NO_ARCHIVE: &str = "/bin/false";
/// Runs of missing segments that are named.
const MISSING_NAMED: usize = 5;

/// What a restored cluster is to recover to, and from what.
#[derive(Debug, Clone)]
pub struct RecoverTo {
    /// The target.
    pub recovery: Recovery,
    /// What is archived of the source.
    pub journal: Journal,
}

impl RecoverTo {
    /// What the server does in the end.
    #[must_use]
    pub fn until(&self) -> Until {
        // Without a target there is nothing to wait at, but for a standby more WAL.
        match (self.recovery.mode, self.recovery.action) {
            (RecoveryMode::Standby, _) => Until::Reading,
            _ if self.recovery.target == RecoveryTarget::Latest => Until::Ready,
            (_, TargetAction::Promote) => Until::Ready,
            (_, TargetAction::Pause) => Until::Paused,
            (_, TargetAction::Shutdown) => Until::Stopped,
        }
    }
}

/// The way to the target, all of it there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Way {
    /// What the server is told.
    pub recovery: Recovery,
    /// The timeline that leads there.
    pub timeline: TimelineId,
    /// The last segment on it.
    pub reaches: Option<Segment>,
    /// That one, where not all of it belongs to the way.
    pub(crate) part: Option<LastPart>,
    /// Timelines whose histories go into `pg_wal` from the cluster that is replaced.
    pub(crate) histories: Vec<TimelineId>,
    /// Files of the journal that go into `pg_wal`.
    pub files: Vec<String>,
    /// Their bytes.
    pub bytes: u64,
    /// What is missing behind where the target surely is, if anything.
    pub missing: Option<String>,
    /// Segments on the way that only the cluster has that is replaced.
    pub taken_over: SegmentSet,
    /// Others that only it has, and wanted to archive, or that the way would go on with.
    pub left_aside: SegmentSet,
    /// Those of them that go on behind a gap or along a newer timeline, and not from another content than is archived.
    pub cut_off: SegmentSet,
    /// Those of them that belong to another past than the archive has, on a timeline that the way has not left.
    pub(crate) diverged: SegmentSet,
    /// The target is a time, and no later transaction proves that the archive has all earlier ones.
    pub is_open_ended: bool,
    /// No record that begins behind this position is replayed; none where that is not known.
    pub(crate) until: Option<Lsn>,
    /// Replay must get past the records that begin up to this position; none: past all.
    pub(crate) needed_until: Option<Lsn>,
    /// Replay includes every commit up to this time, according to a stream.
    pub(crate) complete_at: Option<UnixMillis>,
    /// Where timelines change on the way.
    pub(crate) switches: Vec<Switch>,
    /// What the operator should know of it.
    pub(crate) notes: Vec<Note>,
}

/// Segments of WAL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentSet(BTreeSet<Segment>);

impl SegmentSet {
    /// In words, run by run.
    #[must_use]
    pub fn named(&self) -> Vec<String> {
        old_wal::named(&self.0)
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Segment> {
        self.0.iter().copied()
    }
}

/// Finds the way through what is archived, without restoring anything.
///
/// # Errors
/// Why the target cannot be reached from that backup.
pub async fn way(to: &RecoverTo, backup: &Backup) -> Result<Way> {
    let to = to.with_streamed_segments(backup.manifest.wal_segment_size);
    let (reader, backup) = (to.journal.reader().clone(), backup.clone());
    reader
        .blocking(move |opener| find(opener, &backup, &to, None, &AtomicBool::new(false)))
        .await
}

/// Finds the way; on a thread that may wait.
pub(crate) fn find(
    opener: &mut BlobOpener,
    backup: &Backup,
    to: &RecoverTo,
    mut old_wal: Option<&mut OldWal>,
    cancel: &AtomicBool,
) -> Result<Way> {
    let manifest = &backup.manifest;
    let (target, timeline) = (&to.recovery.target, to.recovery.timeline);
    let journal = &to.journal;
    let (own, own_part) = own_segments(backup, target, journal);
    let mut known = Known::of(opener, journal, manifest.wal_segment_size, &own)?;
    if let Some(part) = own_part {
        known.add_own_part(part, manifest.stop_lsn);
    }
    let mut histories = Vec::new();
    let mut old = Sorted::default();
    if let Some(old_wal) = &mut old_wal {
        // A timeline that nobody archived is only followed by those who name it.
        if let TargetTimeline::Is(timeline) = timeline
            && !known.histories.contains_key(&timeline)
            && let Some(found) = old_wal.history(timeline)
        {
            known.histories.insert(timeline, found.clone());
            histories.push(timeline);
        }
        old = old_wal.sort(opener, journal, &known)?;
        for segment in old_wal.follows() {
            known.segments.insert(segment).map_err(PostgresError::Way)?;
        }
    }
    let old_wal = old_wal.as_deref();
    let wal = WalSource { journal, old_wal };
    let (timeline, mut notes) = if timeline == TargetTimeline::Latest && *target != RecoveryTarget::Immediate
    {
        let (live, notes) = timelines::choose(opener, wal, &known, backup, target)?;
        (known.aim_at(live, manifest.timeline)?, notes)
    } else {
        (timeline, Vec::new())
    };
    let is_shared = known.conflicts_with(&backup.history, timeline);
    if is_shared && *target != RecoveryTarget::Immediate {
        return Err(PostgresError::SharedTimeline(manifest.timeline).into());
    }
    if is_shared || !known.histories.contains_key(&manifest.timeline) {
        known.histories.insert(manifest.timeline, backup.history.clone());
    }
    let range = BackupRange {
        timeline: manifest.timeline,
        start: manifest.start_lsn,
        stop: manifest.stop_lsn,
    };
    let archive = Archive {
        segments: &known.segments,
        partials: &known.partials,
        histories: &known.histories,
    };
    let mut plan = plan_wal(range, archive, target, timeline).map_err(PostgresError::Way)?;
    streamed::adjust(&mut plan, &known, journal, target);
    notes.extend(streamed::tail_note(to));
    // A promotion must not take the number of a timeline that was given up unarchived: there may be backups of it. A standby would
    // follow such a history.
    if let (Some(old_wal), RecoveryMode::Primary) = (old_wal, to.recovery.mode) {
        let used = old_wal.timelines().into_iter();
        histories.extend(used.filter(|id| *id > plan.timeline && !known.histories.contains_key(id)));
    }
    let on_way = on_way(&plan, target, &own);
    let all = on_way.iter().chain(&own);
    let found = target::find(opener, to, &plan, all, wal, (manifest, cancel))?;
    let needed = Needed::of(found.end, to, &plan, on_way, &own);
    let mut files = known.files(&needed.segments, &plan, journal);
    if is_shared {
        let own = format!("{:08X}", manifest.timeline.get());
        files.retain(|name| !name.starts_with(&own));
    }
    let follows = |segment: &Segment| old_wal.is_some_and(|old| old.is_followed(*segment));
    let taken_over: BTreeSet<Segment> = needed.segments.iter().copied().filter(follows).collect();
    let missing = check(&plan, to, wal, found)?;
    if let End::Nowhere(last) = found.end {
        notes.push(open_end(last));
    }
    if to.recovery.mode == RecoveryMode::Standby && timeline != TargetTimeline::Latest {
        notes.push(Note {
            text: format!("the standby stays on timeline {}", plan.timeline),
            next: "after a failover, set its recovery_target_timeline to the new primary's timeline".into(),
        });
    }
    let recovery = found
        .by_position(&to.recovery, manifest.stop_lsn)
        .unwrap_or_else(|| to.recovery.clone());
    let until = match recovery.target {
        // A server that waits or stops at its target can be sent on.
        _ if recovery.action != TargetAction::Promote => None,
        RecoveryTarget::Lsn(lsn) if recovery.target != *target => Some(lsn),
        _ => found.reached,
    };
    // A standby went on writing to the last segment of its backup while that was read.
    let ends_with_backup = *target == RecoveryTarget::Immediate
        || needed
            .part
            .is_some_and(|part| Some(part.segment) == own_part && !wal.has(part.segment));
    let switches = known
        .histories
        .get(&plan.timeline)
        .into_iter()
        .flat_map(TimelineHistory::switches);
    let (left_aside, cut_off) = left((plan.timeline, needed.reaches), &old, &taken_over, |segment| {
        old_wal.is_some_and(|old| old.is_ready(segment))
    });
    let mut diverged = &(&left_aside & &old.diverged) | &old.overwritten;
    diverged.retain(|segment| segment.timeline() >= plan.timeline);
    Ok(Way {
        recovery: Recovery {
            timeline: told(&plan, manifest.timeline, &recovery, timeline),
            ..recovery
        },
        is_open_ended: matches!(found.end, End::Nowhere(_)),
        until,
        needed_until: if ends_with_backup {
            manifest.stop_lsn.checked_sub(1)
        } else {
            found.reached.or(streamed::last_byte(needed.part, &known))
        },
        complete_at: streamed::complete_at(&plan, &known, to),
        switches: switches.filter(|switch| switch.at > manifest.start_lsn).collect(),
        notes,
        timeline: plan.timeline,
        reaches: needed.reaches,
        part: needed.part,
        histories,
        bytes: files
            .iter()
            .filter_map(|name| Some(journal.files().get(name)?.len))
            .chain(taken_over.iter().map(|segment| u64::from(segment.size().bytes())))
            .sum(),
        files,
        missing,
        taken_over: SegmentSet(taken_over),
        left_aside: SegmentSet(left_aside),
        cut_off: SegmentSet(cut_off),
        diverged: SegmentSet(diverged),
    })
}

fn open_end(last: Option<jiff::Timestamp>) -> Note {
    Note {
        text: format!(
            "{}; the server recovers all archived WAL",
            PostgresError::NothingLater { last }
        ),
        next: "no action is needed if the original server was idle then; otherwise make it archive the rest \
             (SELECT pg_switch_wal()), and restore again"
            .into(),
    }
}

/// What the way does not take of the segments that only the old cluster has: all that matters, and of it what the cluster would
/// have gone on with but for a gap, or along a timeline that the archive does not know.
fn left(
    (timeline, reaches): (TimelineId, Option<Segment>),
    old: &Sorted,
    taken: &BTreeSet<Segment>,
    is_ready: impl Fn(Segment) -> bool,
) -> (BTreeSet<Segment>, BTreeSet<Segment>) {
    // Of a newer timeline everything is, wherever it began.
    let is_beyond = |segment: &Segment| segment.timeline() >= timeline && Some(*segment) > reaches;
    let is_left = |segment: &Segment| !taken.contains(segment);
    let all = old.follow.union(&old.diverged).chain(&old.apart).copied();
    let left = all
        .filter(is_left)
        .filter(|segment| is_beyond(segment) || is_ready(*segment));
    let apart = old.apart.iter().copied();
    (left.collect(), apart.filter(is_left).filter(is_beyond).collect())
}

/// The whole segments that the backup holds itself, and the one that a standby's backup ends in, which is filled as far as that.
/// It stands for itself only where nothing behind it is wanted, or archived.
fn own_segments(
    backup: &Backup,
    target: &RecoveryTarget,
    journal: &Journal,
) -> (Vec<Segment>, Option<Segment>) {
    let manifest = &backup.manifest;
    let size = manifest.wal_segment_size;
    let own = size.segments_between(manifest.timeline, manifest.start_lsn, manifest.stop_lsn);
    let mut own: Vec<Segment> = own.collect();
    if !backup.is_of_standby {
        return (own, None);
    }
    let last = own.pop().filter(|last| {
        let goes_on = |name: &String| {
            matches!(WalFile::parse(name, size), Ok(WalFile::Segment(archived))
                if archived.number() >= last.number() && archived.timeline() >= last.timeline())
        };
        *target == RecoveryTarget::Immediate || !journal.files().keys().any(goes_on)
    });
    (own, last)
}

impl Backup {
    /// Whether a recovery along that timeline may begin with this backup.
    #[must_use]
    pub fn is_on(&self, history: &TimelineHistory) -> bool {
        history.holds_until(self.manifest.timeline, self.manifest.stop_lsn)
    }
}

/// By number, so that the server follows the very timeline whose WAL was found; its own needs none. A standby goes on to those
/// that its primary will begin.
fn told(plan: &WalPlan, own: TimelineId, recovery: &Recovery, aim: TargetTimeline) -> TargetTimeline {
    if recovery.mode == RecoveryMode::Standby && aim == TargetTimeline::Latest {
        return TargetTimeline::Latest;
    }
    if plan.timeline == own || recovery.target == RecoveryTarget::Immediate {
        TargetTimeline::Current
    } else {
        TargetTimeline::Is(plan.timeline)
    }
}

/// Refuses what no server could reach. Gives what is missing behind a time that was archived before it.
fn check(
    plan: &WalPlan,
    to: &RecoverTo,
    wal: WalSource<'_>,
    Lookup { end, last_before, .. }: Lookup,
) -> Result<Option<String>> {
    let target = &to.recovery.target;
    let missing = || named(&plan.missing, plan);
    match end {
        // Only who lets the server wait there or stop can send it on, into the gap.
        End::In(_) if plan.is_whole() || to.recovery.action == TargetAction::Promote => return Ok(None),
        End::In(_) => return Ok(Some(missing())),
        End::Early => return Err(PostgresError::TooEarly.into()),
        End::Nowhere(_) | End::Unknown => {}
    }
    let wanted = match target {
        RecoveryTarget::Time(time) => UnixMillis::try_from(time.as_millisecond()).ok(),
        _ => None,
    };
    // The WAL says nothing of the time after its last segment was written, whenever that arrived.
    let last = plan.reaches.filter(|_| wanted.is_some());
    let written_at = last.map(|last| wal.written_at(last)).transpose()?.flatten();
    if !plan.is_whole() {
        return match (wanted, written_at) {
            (Some(wanted), Some(reached)) if wanted <= reached && end == End::Unknown => Ok(Some(missing())),
            _ => Err(PostgresError::WalMissing {
                missing: missing(),
                reaches: plan.reaches.map(|segment| segment.to_string()),
            }
            .into()),
        };
    }
    if wanted > written_at {
        let newest =
            written_at.and_then(|at| jiff::Timestamp::from_millisecond(i64::try_from(at).ok()?).ok());
        return Err(PostgresError::NotThatFar { newest }.into());
    }
    match end {
        // A quiet server: its last segment was closed after the target.
        End::Nowhere(_) if wanted.is_some() && last_before.is_some() => Ok(None),
        End::Nowhere(last) => Err(target::nowhere(target, last).into()),
        _ => Ok(None),
    }
}

fn named(missing: &[Run], plan: &WalPlan) -> String {
    let size = plan
        .reaches
        .map_or(holdfast_postgres::SegmentSize::MIN, Segment::size);
    let name = |timeline, number| {
        Segment::new(timeline, number, size).map_or_else(String::new, |segment| segment.to_string())
    };
    let runs = missing.iter().take(MISSING_NAMED).map(|run| {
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
    let mut text = runs.collect::<Vec<_>>().join(", ");
    if missing.len() > MISSING_NAMED {
        text.push_str(&format!(" and {} more", missing.len() - MISSING_NAMED));
    }
    text
}

/// Segments on the way that the backup does not hold itself, archived or not.
fn on_way(plan: &WalPlan, target: &RecoveryTarget, own: &[Segment]) -> BTreeSet<Segment> {
    let own: BTreeSet<Segment> = own.iter().copied().collect();
    let size = plan.reaches.map(Segment::size);
    let mut found = BTreeSet::new();
    for Need { any_of, first, last } in &plan.needs {
        let reaches = plan.reaches.map(Segment::number);
        let mut last = last.or(reaches).unwrap_or(*first);
        if !plan.is_whole() {
            last = last.min(reaches.unwrap_or(last));
        }
        if matches!(target, RecoveryTarget::Lsn(_)) {
            // The record there may end in the next segment, and behind a switch none begins in this one.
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
    found.difference(&own).copied().collect()
}
