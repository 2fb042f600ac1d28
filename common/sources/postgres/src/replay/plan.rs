//! Checks, before anything is restored, that the archive has the WAL that a PostgreSQL recovery needs.
//!
//! The server would find a gap only during replay, hours later, and it mistakes some gaps for the end of the WAL. This
//! module determines the timeline that leads from a backup to the target, the segments on that path, and which of them
//! are missing. Source: the documentation, "Timelines", and how real servers choose them (`tests/real_server`).

use crate::{
    archive::gaps::{Archive, Coverage, NeededRange, SegmentRun, needed_segments},
    error::PgError,
    replay::{
        last_part::{LastPart, extend_with_last_part},
        recovery::{RecoveryTarget, TargetTimeline},
    },
    segment::Segment,
    wal::history::TimelineHistory,
};
use holdfast_job::wal::{Lsn, TimelineId};

/// The WAL range of the backup from which WAL replay starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupRange {
    /// The timeline on which the backup was taken.
    pub timeline: TimelineId,
    /// Where replay begins.
    pub start: Lsn,
    /// Where the backup's files become consistent.
    pub stop: Lsn,
}

/// The WAL needed to reach a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalPlan {
    /// The timeline number to configure on the server.
    pub timeline: TimelineId,
    /// The segments that the server reads, in order.
    pub needs: Vec<NeededRange>,
    /// The last segment before the first gap, or before the end.
    pub reaches: Option<Segment>,
    /// Set if the segment in `reaches` is only partly archived, or only partly belongs to the target's history.
    pub part: Option<LastPart>,
    /// The missing segments, in replay order. WAL after the first gap is unreachable.
    pub missing: Vec<SegmentRun>,
}

impl WalPlan {
    /// Whether no needed segment is missing.
    pub fn is_whole(&self) -> bool {
        self.missing.is_empty()
    }

    /// Returns an upper bound for the end of the replayable WAL.
    pub fn end(&self) -> Option<Lsn> {
        let until = self.part.and_then(|part| part.until);
        until.or(self.reaches.and_then(Segment::end))
    }
}

/// Computes the WAL path from a backup to a target.
///
/// The segment that contains a time, transaction or name target is not known in advance, so the path then extends to
/// the end of the WAL.
pub fn plan_wal(
    backup: BackupRange,
    archive: Archive<'_>,
    target: &RecoveryTarget,
    timeline: TargetTimeline,
) -> Result<WalPlan, PgError> {
    let history = match timeline {
        TargetTimeline::Current => history_of(archive, backup.timeline)?,
        TargetTimeline::Is(timeline) => history_of(archive, timeline)?,
        TargetTimeline::Latest => latest_history(backup, archive)?,
    };
    let to = match target {
        RecoveryTarget::Immediate => Some(backup.stop),
        RecoveryTarget::Lsn(lsn) if *lsn < backup.stop => {
            return Err(PgError::Refused {
                what: "the recovery target position",
                why: "it is before the end of the backup: choose an earlier snapshot",
            });
        }
        // Require the byte at the target. The record that starts there may end later, which is left to the server.
        RecoveryTarget::Lsn(lsn) => lsn.checked_add(1),
        RecoveryTarget::Latest
        | RecoveryTarget::Time(_)
        | RecoveryTarget::Xid(_)
        | RecoveryTarget::Name(_) => None,
    };
    // Called only for validation: a backup whose last byte is not in this history cannot become consistent.
    let last = backup.stop.checked_sub(1).unwrap_or(Lsn::ZERO);
    history.legs(backup.timeline, last, None)?;
    let size = archive.segments.size();
    let needs = needed_segments(&history, size, backup.timeline, backup.start, to)?;
    let legs = history.legs(backup.timeline, backup.start, None)?;
    let mut coverage = archive.segments.coverage(&needs);
    let part = extend_with_last_part(archive, &needs, &legs, to, &mut coverage);
    let Coverage { missing, reaches } = coverage;
    let mut plan = WalPlan {
        timeline: history.timeline(),
        needs,
        reaches,
        part,
        missing,
    };
    // If the archived WAL ends before the backup does, the backup cannot become consistent. Report its last segment as
    // missing.
    if plan.is_whole() && plan.end().is_some_and(|end| end < backup.stop) {
        let number = size.number_at(last);
        plan.missing
            .push(SegmentRun::new(backup.timeline, number..=number));
    }
    Ok(plan)
}

fn history_of(archive: Archive<'_>, timeline: TimelineId) -> Result<TimelineHistory, PgError> {
    match archive.histories.get(&timeline) {
        Some(history) => Ok(history.clone()),
        None if timeline == TimelineId::FIRST => Ok(TimelineHistory::root(timeline)),
        None => Err(PgError::Refused {
            what: "that timeline",
            why: "its history is not archived: choose an archived timeline, or `current`",
        }),
    }
}

/// Returns the history of the newest timeline, as PostgreSQL would choose it. If that timeline forked before the backup
/// ended, this is an error: silently choosing an older one would bring back the changes that the fork abandoned.
fn latest_history(backup: BackupRange, archive: Archive<'_>) -> Result<TimelineHistory, PgError> {
    let newest = archive.histories.range(backup.timeline..).next_back();
    match newest {
        Some((_, history)) if history.holds_until(backup.timeline, backup.stop) => Ok(history.clone()),
        Some(_) => Err(PgError::Refused {
            what: "the newest timeline",
            why: "it branched off before the backup ended: choose an earlier snapshot, or specify the timeline as \
                 `current` or by number",
        }),
        // No history is archived for the backup's timeline. WAL before the backup is not needed, so treat the timeline
        // as a root.
        None => Ok(TimelineHistory::root(backup.timeline)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::gaps::ArchivedSegments;
    use crate::segment::SegmentSize;
    use std::collections::BTreeMap;

    const SIZE: SegmentSize = SegmentSize::MIN;
    const MIB: u64 = 1 << 20;

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// Builds an archive from runs, each given as (timeline, first segment, last segment).
    fn archive(runs: &[(u32, u64, u64)]) -> ArchivedSegments {
        let mut archive = ArchivedSegments::new(SIZE);
        for (number, first, last) in runs {
            archive
                .insert_run(SegmentRun {
                    timeline: timeline(*number),
                    first: *first,
                    last: *last,
                })
                .unwrap();
        }
        archive
    }

    /// Timeline 2 forked from 1 in segment 20. Timeline 3 also forked from 1, but earlier, in segment 10.
    fn histories() -> BTreeMap<TimelineId, TimelineHistory> {
        let root = TimelineHistory::root(timeline(1));
        let two = root.branch_off(timeline(2), Lsn(20 * MIB + 7), "").unwrap();
        let three = root.branch_off(timeline(3), Lsn(10 * MIB + 7), "").unwrap();
        [(timeline(2), two), (timeline(3), three)].into()
    }

    /// A backup on the given timeline that starts in segment `first` and ends in segment `last`.
    fn backup(timeline_number: u32, first: u64, last: u64) -> BackupRange {
        BackupRange {
            timeline: timeline(timeline_number),
            start: Lsn(first * MIB + 40),
            stop: Lsn(last * MIB + 100),
        }
    }

    fn plan(
        runs: &[(u32, u64, u64)],
        backup: BackupRange,
        target: RecoveryTarget,
        to: TargetTimeline,
    ) -> Result<WalPlan, PgError> {
        let (segments, histories) = (archive(runs), histories());
        let archive = Archive {
            segments: &segments,
            partials: &BTreeMap::new(),
            histories: &histories,
        };
        plan_wal(backup, archive, &target, to)
    }

    #[test]
    fn latest_never_falls_back_to_an_older_timeline() {
        let all = [(1, 1, 20), (2, 20, 30), (3, 10, 12)];
        let latest = |backup| plan(&all, backup, RecoveryTarget::Latest, TargetTimeline::Latest);
        let early = latest(backup(1, 5, 6)).unwrap();
        assert_eq!((early.timeline, early.end()), (timeline(3), Some(Lsn(13 * MIB))));
        // Timeline 3 is newer, but forked before this backup was taken.
        assert!(matches!(latest(backup(1, 15, 16)), Err(PgError::Refused { .. })));
        assert!(matches!(latest(backup(2, 25, 26)), Err(PgError::Refused { .. })));
        assert!(early.is_whole());
        // No timeline is newer than the backup's own.
        let last = latest(backup(3, 11, 12)).unwrap();
        assert_eq!((last.timeline, last.end()), (timeline(3), Some(Lsn(13 * MIB))));
    }

    #[test]
    fn a_requested_timeline_must_be_reachable() {
        let all = [(1, 1, 20), (2, 20, 30), (3, 10, 12)];
        let plan_to = |backup, number| {
            plan(
                &all,
                backup,
                RecoveryTarget::Latest,
                TargetTimeline::Is(timeline(number)),
            )
        };
        assert_eq!(plan_to(backup(1, 15, 16), 2).unwrap().timeline, timeline(2));
        assert!(matches!(
            plan_to(backup(1, 15, 16), 3),
            Err(PgError::NotInHistory { .. })
        ));
        assert!(matches!(
            plan_to(backup(1, 5, 6), 4),
            Err(PgError::Refused { .. })
        ));
        let current = plan(
            &all,
            backup(1, 5, 6),
            RecoveryTarget::Latest,
            TargetTimeline::Current,
        );
        assert_eq!(current.unwrap().end(), Some(Lsn(21 * MIB)));
    }

    #[test]
    fn only_gaps_before_the_target_are_reported() {
        let gap = [(1, 1, 7), (1, 9, 20)];
        let lsn = |mib: u64| RecoveryTarget::Lsn(Lsn(mib * MIB + 5));
        let plan_to = |target| plan(&gap, backup(1, 5, 6), target, TargetTimeline::Current).unwrap();
        let latest = plan_to(RecoveryTarget::Latest);
        assert!(!latest.is_whole());
        assert_eq!(
            latest.missing,
            [SegmentRun {
                timeline: timeline(1),
                first: 8,
                last: 8
            }]
        );
        assert_eq!(latest.end(), Some(Lsn(8 * MIB)));
        assert!(plan_to(lsn(7)).is_whole());
        assert!(!plan_to(lsn(8)).is_whole());
        assert!(plan_to(RecoveryTarget::Immediate).is_whole());
        let beyond = plan_to(lsn(25));
        assert_eq!(beyond.missing.last().unwrap().last, 25);
    }

    #[test]
    fn a_missing_last_segment_of_the_backup_is_reported() {
        let short = plan(
            &[(1, 1, 5)],
            backup(1, 5, 6),
            RecoveryTarget::Latest,
            TargetTimeline::Current,
        );
        assert_eq!(short.unwrap().missing[0].first, 6);
    }

    #[test]
    fn a_position_before_the_end_of_the_backup_is_refused() {
        let early = RecoveryTarget::Lsn(Lsn(6 * MIB));
        let refused = plan(&[(1, 1, 9)], backup(1, 5, 6), early, TargetTimeline::Current);
        assert!(matches!(refused, Err(PgError::Refused { .. })));
    }
}
