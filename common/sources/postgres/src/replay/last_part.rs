//! Finds the last segment of a WAL replay when only its first part is archived or belongs to the target timeline's
//! history.
//!
//! A promotion usually starts its timeline in the middle of a segment. The server archives the history file
//! immediately, then the old timeline's segment as `.partial`, and the new timeline's segment with the same number once
//! it is full. If the new timeline's segment never arrives, the old segment can still be replayed up to the switch
//! point. Its contents after that point were abandoned. Sources: "Continuous Archiving" in the PostgreSQL
//! documentation, and the behaviour of servers with such archives.

use crate::{
    archive::gaps::{Archive, Coverage, NeededRange, SegmentRun},
    segment::Segment,
    wal::history::{Leg, TimelineHistory},
};
use holdfast_job::wal::{Lsn, TimelineId};
use std::collections::BTreeMap;

/// A final segment of which only the first part is replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastPart {
    /// The segment, named as the server requests it.
    pub segment: Segment,
    /// The switch point at which replay of the segment must stop, or `None` if all of its contents may be replayed.
    pub until: Option<Lsn>,
}

/// Returns the position up to which a `.partial` segment is certain to be valid: the earliest switch away from its
/// timeline within it. If no history records such a switch, returns the start of the segment.
pub fn partial_end(segment: Segment, histories: &BTreeMap<TimelineId, TimelineHistory>) -> Lsn {
    let switches = histories.values().flat_map(TimelineHistory::switches);
    // Ignore a switch at the very start of the segment, when nothing had been written to it.
    let is_inside = |at| segment.holds(at) && at > segment.start();
    let inside = switches.filter(|switch| switch.left == segment.timeline() && is_inside(switch.at));
    inside.map(|switch| switch.at).min().unwrap_or(segment.start())
}

/// Finds a partly usable segment with which replay can end, and adds it to `coverage`. `legs` extend to the end of the
/// WAL, regardless of the target. `to` is the exclusive end of the needed WAL, if known.
pub(crate) fn extend_with_last_part(
    archive: Archive<'_>,
    needs: &[NeededRange],
    legs: &[Leg],
    to: Option<Lsn>,
    coverage: &mut Coverage,
) -> Option<LastPart> {
    let (last_range, newest) = (needs.last()?, legs.last()?);
    let size = archive.segments.size();
    let last = last_range.last.unwrap_or(last_range.first);
    // The candidate is the segment after the last complete one if replay has no end, or else the final needed segment
    // if no other is missing. A partial segment never fills a gap before later segments.
    let number = match coverage.missing[..] {
        [] if to.is_none() => coverage.reaches?.number() + 1,
        [SegmentRun { first, .. }]
            if first == last
                && (to.is_some() || !archive.segments.has_segment_after(newest.timeline, last)) =>
        {
            first
        }
        _ => return None,
    };
    let segment_on = |leg: &Leg| Segment::new(leg.timeline, number, size);
    // The leg's segment, if the archive holds it at least up to `to`.
    let usable_segment = |leg: &Leg, to: Lsn| {
        let has_partial = |segment| archive.partials.get(&segment).is_some_and(|end| *end >= to);
        segment_on(leg)
            .filter(|segment| archive.segments.contains(leg.timeline, number) || has_partial(*segment))
    };
    let previous_leg = legs.len().checked_sub(2).and_then(|at| legs.get(at));
    // The segment, and the switch point at which its replay must stop.
    let found = if let Some(to) = to {
        let mut legs = legs
            .iter()
            .filter(|leg| last_range.any_of.contains(&leg.timeline));
        legs.find_map(|leg| {
            let segment = usable_segment(leg, to)?;
            Some((segment, leg.to.filter(|at| segment.holds(*at))))
        })
    } else if let Some(segment) = segment_on(newest).filter(|segment| archive.partials.contains_key(segment))
    {
        Some((segment, None))
    } else if coverage.missing.is_empty() {
        None
    } else if size.offset_at(newest.from) == 0 && previous_leg.is_some() {
        // The switch is on a segment boundary, so the old timeline is complete. The new one has no archived segment
        // yet.
        coverage.missing.clear();
        None
    } else {
        // The new timeline has nothing archived, so replay the old timeline's segment up to the switch.
        previous_leg.and_then(|leg| Some((usable_segment(leg, newest.from)?, Some(newest.from))))
    };
    let (segment, until) = found?;
    coverage.missing.clear();
    coverage.reaches = Some(segment);
    Some(LastPart { segment, until })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        archive::gaps::{ArchivedSegments, needed_segments},
        segment::SegmentSize,
    };

    const SIZE: SegmentSize = SegmentSize::MIN;
    const MIB: u64 = 1 << 20;

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    fn segment(timeline_number: u32, segment_number: u64) -> Segment {
        Segment::new(timeline(timeline_number), segment_number, SIZE).unwrap()
    }

    /// Timeline 2 branches off timeline 1 in the middle of segment 9.
    fn histories() -> BTreeMap<TimelineId, TimelineHistory> {
        let root = TimelineHistory::root(timeline(1));
        let two = root.branch_off(timeline(2), Lsn(9 * MIB + 500), "").unwrap();
        [(timeline(2), two)].into()
    }

    /// Plans replay from segment 5 towards timeline `along`. `runs` are (timeline, first segment, last segment), and
    /// `partials` are (timeline, segment). Returns the last part, the last reachable segment and the number of missing
    /// runs.
    fn replay_end(
        runs: &[(u32, u64, u64)],
        partials: &[(u32, u64)],
        along: u32,
        to: Option<u64>,
    ) -> (Option<LastPart>, Option<Segment>, usize) {
        let histories = histories();
        let mut segments = ArchivedSegments::new(SIZE);
        for (number, first, last) in runs {
            for at in *first..=*last {
                segments.insert(segment(*number, at)).unwrap();
            }
        }
        let partials = partials
            .iter()
            .map(|(number, at)| segment(*number, *at))
            .map(|segment| (segment, partial_end(segment, &histories)))
            .collect();
        let archive = Archive {
            segments: &segments,
            partials: &partials,
            histories: &histories,
        };
        let root = TimelineHistory::root(timeline(1));
        let history = histories.get(&timeline(along)).unwrap_or(&root);
        let (from, to) = (Lsn(5 * MIB), to.map(Lsn));
        let needs = needed_segments(history, SIZE, timeline(1), from, to).unwrap();
        let legs = history.legs(timeline(1), from, None).unwrap();
        let mut coverage = segments.coverage(&needs);
        let part = extend_with_last_part(archive, &needs, &legs, to, &mut coverage);
        (part, coverage.reaches, coverage.missing.len())
    }

    fn part(segment: Segment, until: impl Into<Option<u64>>) -> Option<LastPart> {
        Some(LastPart {
            segment,
            until: until.into().map(Lsn),
        })
    }

    const SWITCH: u64 = 9 * MIB + 500;

    #[test]
    fn the_old_timelines_last_segment_is_replayed_up_to_the_switch() {
        let (old, complete) = (segment(1, 9), [(1, 5, 8)]);
        assert_eq!(
            replay_end(&complete, &[(1, 9)], 2, None),
            (part(old, SWITCH), Some(old), 0)
        );
        // A complete segment works too, regardless of what follows it on the old timeline.
        assert_eq!(
            replay_end(&[(1, 5, 12)], &[], 2, None),
            (part(old, SWITCH), Some(old), 0)
        );
        assert_eq!(replay_end(&complete, &[], 2, None).2, 1);
        // The preceding segments must be archived.
        assert_eq!(replay_end(&[(1, 5, 7)], &[(1, 9)], 2, None).2, 2);
    }

    #[test]
    fn a_partial_segment_cannot_replace_the_new_timelines_wal() {
        let new = segment(2, 11);
        assert_eq!(
            replay_end(&[(1, 5, 8), (2, 9, 11)], &[(1, 9)], 2, None),
            (None, Some(new), 0)
        );
        assert_eq!(replay_end(&[(1, 5, 8), (2, 10, 11)], &[(1, 9)], 2, None).2, 1);
        assert_eq!(replay_end(&[(1, 5, 8)], &[(1, 9)], 2, Some(SWITCH + 1)).2, 1);
        assert_eq!(replay_end(&[(1, 5, 8)], &[(1, 9)], 2, Some(10 * MIB + 1)).2, 1);
        let before = replay_end(&[(1, 5, 8)], &[(1, 9)], 2, Some(SWITCH));
        assert_eq!(before, (part(segment(1, 9), SWITCH), Some(segment(1, 9)), 0));
    }

    #[test]
    fn on_the_old_timeline_the_whole_partial_segment_is_replayed() {
        let old = segment(1, 9);
        assert_eq!(
            replay_end(&[(1, 5, 8)], &[(1, 9)], 1, None),
            (part(old, None), Some(old), 0)
        );
        assert_eq!(replay_end(&[(1, 5, 8)], &[(1, 9)], 1, Some(SWITCH)).2, 0);
        assert_eq!(replay_end(&[(1, 5, 8)], &[(1, 9)], 1, Some(SWITCH + 1)).2, 1);
        // Complete segments take precedence, and a partial segment cannot fill a gap between them.
        assert_eq!(
            replay_end(&[(1, 5, 12)], &[(1, 9)], 1, None),
            (None, Some(segment(1, 12)), 0)
        );
        assert_eq!(replay_end(&[(1, 5, 8), (1, 10, 12)], &[(1, 9)], 1, None).2, 1);
    }

    #[test]
    fn a_switch_between_two_segments_needs_none_of_the_new_timeline() {
        let root = TimelineHistory::root(timeline(1));
        let history = root.branch_off(timeline(2), Lsn(9 * MIB), "").unwrap();
        let mut segments = ArchivedSegments::new(SIZE);
        (5..9).for_each(|at| segments.insert(segment(1, at)).unwrap());
        let (partials, histories) = (BTreeMap::new(), BTreeMap::new());
        let archive = Archive {
            segments: &segments,
            partials: &partials,
            histories: &histories,
        };
        let needs = needed_segments(&history, SIZE, timeline(1), Lsn(5 * MIB), None).unwrap();
        let legs = history.legs(timeline(1), Lsn(5 * MIB), None).unwrap();
        let mut coverage = segments.coverage(&needs);
        assert_eq!(coverage.missing.len(), 1);
        assert_eq!(
            extend_with_last_part(archive, &needs, &legs, None, &mut coverage),
            None
        );
        assert_eq!(
            (coverage.missing.len(), coverage.reaches),
            (0, Some(segment(1, 8)))
        );
    }

    #[test]
    fn a_partial_segment_ends_at_the_earliest_switch() {
        let mut histories = histories();
        assert_eq!(partial_end(segment(1, 9), &histories), Lsn(SWITCH));
        assert_eq!(partial_end(segment(1, 8), &histories), Lsn(8 * MIB));
        let root = TimelineHistory::root(timeline(1));
        let earlier = root.branch_off(timeline(3), Lsn(9 * MIB + 100), "").unwrap();
        histories.insert(timeline(3), earlier);
        assert_eq!(partial_end(segment(1, 9), &histories), Lsn(9 * MIB + 100));
    }
}
