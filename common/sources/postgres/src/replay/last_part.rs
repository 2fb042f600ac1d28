//! The segment in which a way ends, where only its beginning is there, or belongs to the way.
//!
//! A promotion mostly begins its timeline in the middle of a segment. It archives the history at once, then the old timeline's
//! segment as `.partial`, and its own of that number when that is full. Where this never comes, the old one still leads as far as
//! the switch; what stands behind that in it was given up. Source: the documentation, "Continuous Archiving", and what servers
//! make of such archives.

use crate::{
    archive::gaps::{Archive, Coverage, Need, Run},
    lsn::{Lsn, TimelineId},
    segment::Segment,
    wal::history::{Leg, TimelineHistory},
};
use std::collections::BTreeMap;

/// A segment that the way does not go through to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastPart {
    /// The segment, by the name under which the server looks for it.
    pub segment: Segment,
    /// Where another timeline began: what stands there and behind is not replayed. None where all of it may be.
    pub until: Option<Lsn>,
}

/// How far a `.partial` surely goes: to where its timeline was left in that segment, and for the first time if more than once.
/// The beginning of the segment where no history says so.
#[must_use]
pub fn partial_end(segment: Segment, histories: &BTreeMap<TimelineId, TimelineHistory>) -> Lsn {
    let all = histories.values().flat_map(TimelineHistory::switches);
    // At its very beginning nothing of it was written.
    let is_here = |at| segment.holds(at) && at > segment.start();
    let here = all.filter(|switch| switch.left == segment.timeline() && is_here(switch.at));
    here.map(|switch| switch.at).min().unwrap_or(segment.start())
}

/// Finds what the way ends with, and takes it into what is covered. `legs` are those to the end of WAL, whatever the target is;
/// `to` is behind the last byte that is needed, where that is known.
pub(crate) fn end_in_part(
    archive: Archive<'_>,
    needs: &[Need],
    legs: &[Leg],
    to: Option<Lsn>,
    coverage: &mut Coverage,
) -> Option<LastPart> {
    let (tail, newest) = (needs.last()?, legs.last()?);
    let size = archive.segments.size();
    let last = tail.last.unwrap_or(tail.first);
    let number = match coverage.missing[..] {
        [] if to.is_none() => coverage.reaches?.number() + 1,
        [Run { first, .. }]
            if first == last && (to.is_some() || !archive.segments.goes_beyond(newest.timeline, last)) =>
        {
            first
        }
        _ => return None,
    };
    let of = |leg: &Leg| Segment::new(leg.timeline, number, size);
    let is_there = |leg: &Leg, to: Lsn| {
        let part = |segment| archive.partials.get(&segment).is_some_and(|end| *end >= to);
        of(leg).filter(|segment| archive.segments.contains(leg.timeline, number) || part(*segment))
    };
    let before = legs.len().checked_sub(2).and_then(|at| legs.get(at));
    let found = if let Some(to) = to {
        let mut legs = legs.iter().filter(|leg| tail.any_of.contains(&leg.timeline));
        legs.find_map(|leg| {
            let segment = is_there(leg, to)?;
            Some((segment, leg.to.filter(|at| segment.holds(*at))))
        })
    } else if let Some(segment) = of(newest).filter(|segment| archive.partials.contains_key(segment)) {
        Some((segment, None))
    } else if coverage.missing.is_empty() {
        None
    } else if size.offset_at(newest.from) == 0 && before.is_some() {
        // The old timeline ended with its last segment, and nothing is there of the new one.
        coverage.missing.clear();
        None
    } else {
        before.and_then(|leg| Some((is_there(leg, newest.from)?, Some(newest.from))))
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

    fn segment(number: u32, at: u64) -> Segment {
        Segment::new(timeline(number), at, SIZE).unwrap()
    }

    /// Timeline 1 left in the middle of segment 9.
    fn histories() -> BTreeMap<TimelineId, TimelineHistory> {
        let root = TimelineHistory::root(timeline(1));
        let two = root.branch_off(timeline(2), Lsn(9 * MIB + 500), "").unwrap();
        [(timeline(2), two)].into()
    }

    /// Along timeline 2, or 1, from segment 5 on: the way's end, its last segment, and how much is missing.
    fn ends(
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
        let part = end_in_part(archive, &needs, &legs, to, &mut coverage);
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
    fn the_old_timelines_last_segment_leads_to_the_switch() {
        let (old, whole) = (segment(1, 9), [(1, 5, 8)]);
        assert_eq!(
            ends(&whole, &[(1, 9)], 2, None),
            (part(old, SWITCH), Some(old), 0)
        );
        // Whole it does as well, whatever follows it on its own timeline.
        assert_eq!(
            ends(&[(1, 5, 12)], &[], 2, None),
            (part(old, SWITCH), Some(old), 0)
        );
        assert_eq!(ends(&whole, &[], 2, None).2, 1);
        // What comes before must be there.
        assert_eq!(ends(&[(1, 5, 7)], &[(1, 9)], 2, None).2, 2);
    }

    #[test]
    fn it_is_no_substitute_for_what_the_new_one_wrote() {
        let new = segment(2, 11);
        assert_eq!(
            ends(&[(1, 5, 8), (2, 9, 11)], &[(1, 9)], 2, None),
            (None, Some(new), 0)
        );
        assert_eq!(ends(&[(1, 5, 8), (2, 10, 11)], &[(1, 9)], 2, None).2, 1);
        assert_eq!(ends(&[(1, 5, 8)], &[(1, 9)], 2, Some(SWITCH + 1)).2, 1);
        assert_eq!(ends(&[(1, 5, 8)], &[(1, 9)], 2, Some(10 * MIB + 1)).2, 1);
        let before = ends(&[(1, 5, 8)], &[(1, 9)], 2, Some(SWITCH));
        assert_eq!(before, (part(segment(1, 9), SWITCH), Some(segment(1, 9)), 0));
    }

    #[test]
    fn along_the_old_timeline_all_of_it_counts() {
        let old = segment(1, 9);
        assert_eq!(
            ends(&[(1, 5, 8)], &[(1, 9)], 1, None),
            (part(old, None), Some(old), 0)
        );
        assert_eq!(ends(&[(1, 5, 8)], &[(1, 9)], 1, Some(SWITCH)).2, 0);
        assert_eq!(ends(&[(1, 5, 8)], &[(1, 9)], 1, Some(SWITCH + 1)).2, 1);
        // Whole segments always count more, and one that lies elsewhere does not.
        assert_eq!(
            ends(&[(1, 5, 12)], &[(1, 9)], 1, None),
            (None, Some(segment(1, 12)), 0)
        );
        assert_eq!(ends(&[(1, 5, 8), (1, 10, 12)], &[(1, 9)], 1, None).2, 1);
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
        assert_eq!(end_in_part(archive, &needs, &legs, None, &mut coverage), None);
        assert_eq!(
            (coverage.missing.len(), coverage.reaches),
            (0, Some(segment(1, 8)))
        );
    }

    #[test]
    fn a_partial_goes_to_the_first_place_where_its_timeline_was_left() {
        let mut histories = histories();
        assert_eq!(partial_end(segment(1, 9), &histories), Lsn(SWITCH));
        assert_eq!(partial_end(segment(1, 8), &histories), Lsn(8 * MIB));
        let root = TimelineHistory::root(timeline(1));
        let earlier = root.branch_off(timeline(3), Lsn(9 * MIB + 100), "").unwrap();
        histories.insert(timeline(3), earlier);
        assert_eq!(partial_end(segment(1, 9), &histories), Lsn(9 * MIB + 100));
    }
}
