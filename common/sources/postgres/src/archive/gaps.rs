//! Tracks which WAL segments are archived, computes which ones WAL replay needs, and finds the missing ones.
//!
//! A *run* is a range of consecutive segments on one timeline. A *leg* is the part of a timeline history that one
//! timeline wrote.

use crate::{
    error::PgError,
    segment::{Segment, SegmentSize},
    wal::history::{Leg, TimelineHistory},
};
use holdfast_core::limits::PG_ARCHIVE_RANGES_MAX;
use holdfast_job::wal::{Lsn, TimelineId};
use std::collections::BTreeMap;

/// An inclusive range of consecutive segment numbers on one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentRun {
    /// The timeline.
    pub timeline: TimelineId,
    /// The number of the first segment.
    pub first: u64,
    /// The number of the last segment.
    pub last: u64,
}

impl SegmentRun {
    /// The segments `numbers` of a timeline.
    pub fn new(timeline: TimelineId, numbers: std::ops::RangeInclusive<u64>) -> Self {
        let (first, last) = numbers.into_inner();
        Self {
            timeline,
            first,
            last,
        }
    }
}

/// The archived segments of a source, stored as coalesced runs. Segments may be inserted in any order and more than
/// once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedSegments {
    size: SegmentSize,
    /// For each timeline, maps the first number of each run to its last. Runs neither overlap nor touch.
    timelines: BTreeMap<TimelineId, BTreeMap<u64, u64>>,
    run_count: usize,
}

impl ArchivedSegments {
    /// Creates an empty set for segments of the given size.
    pub const fn new(size: SegmentSize) -> Self {
        Self {
            size,
            timelines: BTreeMap::new(),
            run_count: 0,
        }
    }

    /// Adds a segment.
    pub fn insert(&mut self, segment: Segment) -> Result<(), PgError> {
        if segment.size() != self.size {
            return Err(PgError::Refused {
                what: "a segment of a different size",
                why: "all WAL segments of a cluster have the same size, which changes only with pg_resetwal or a \
                     new cluster",
            });
        }
        self.insert_run(SegmentRun::new(
            segment.timeline(),
            segment.number()..=segment.number(),
        ))
    }

    /// Adds a run of consecutive segments.
    pub fn insert_run(&mut self, run: SegmentRun) -> Result<(), PgError> {
        let SegmentRun {
            timeline,
            first,
            last,
        } = run;
        if first > last || last > self.size.last_number() {
            return Err(PgError::Refused {
                what: "a range of segments",
                why: "it ends before it starts, or beyond the last possible segment",
            });
        }
        let runs = self.timelines.entry(timeline).or_default();
        // Merge overlapping and adjacent runs into the new one. Adding 1 cannot overflow: segments are large, so their
        // numbers are far below 2^64.
        let (mut low, mut high, mut merged_count) = (first, last, 0);
        if let Some((start, end)) = runs
            .range(..=first)
            .next_back()
            .map(|(start, end)| (*start, *end))
            && end + 1 >= first
        {
            (low, high, merged_count) = (start, last.max(end), 1);
            runs.remove(&start);
        }
        while let Some((start, end)) = runs
            .range(low..=high + 1)
            .next()
            .map(|(start, end)| (*start, *end))
        {
            runs.remove(&start);
            high = high.max(end);
            merged_count += 1;
        }
        if merged_count == 0 && self.run_count >= PG_ARCHIVE_RANGES_MAX {
            // Remove the empty map that was inserted above if the timeline is new.
            self.timelines.retain(|_, runs| !runs.is_empty());
            return Err(PgError::TooLarge {
                what: "the number of separate ranges of archived WAL",
                limit: PG_ARCHIVE_RANGES_MAX,
            });
        }
        runs.insert(low, high);
        self.run_count = self.run_count + 1 - merged_count;
        Ok(())
    }

    /// Adds all segments of another archive.
    ///
    /// # Errors
    /// Same as [`Self::insert_run`]. Runs that were added before the error remain.
    pub fn merge(&mut self, other: &Self) -> Result<(), PgError> {
        if other.size != self.size && other.run_count > 0 {
            return Err(PgError::Refused {
                what: "an archive with a different segment size",
                why: "all WAL segments of a cluster have the same size",
            });
        }
        other.runs().try_for_each(|run| self.insert_run(run))
    }

    /// The size of the archive's segments.
    pub const fn size(&self) -> SegmentSize {
        self.size
    }

    /// Whether segment `number` of `timeline` is archived.
    pub fn contains(&self, timeline: TimelineId, number: u64) -> bool {
        self.run_containing(timeline, number).is_some()
    }

    /// Whether any segment of `timeline` after `number` is archived.
    pub(crate) fn has_segment_after(&self, timeline: TimelineId, number: u64) -> bool {
        self.last_archived(timeline).is_some_and(|last| last > number)
    }

    fn last_archived(&self, timeline: TimelineId) -> Option<u64> {
        Some(*self.timelines.get(&timeline)?.last_key_value()?.1)
    }

    fn run_containing(&self, timeline: TimelineId, number: u64) -> Option<SegmentRun> {
        let (first, last) = self.timelines.get(&timeline)?.range(..=number).next_back()?;
        (number <= *last).then_some(SegmentRun::new(timeline, *first..=*last))
    }

    /// All runs, ordered by timeline and number. Passing them to [`Self::insert_run`] rebuilds the set.
    pub fn runs(&self) -> impl Iterator<Item = SegmentRun> {
        self.timelines.iter().flat_map(|(timeline, runs)| {
            runs.iter()
                .map(|(first, last)| SegmentRun::new(*timeline, *first..=*last))
        })
    }

    /// The missing runs between the first and the last archived segment of each timeline.
    pub fn gaps(&self) -> impl Iterator<Item = SegmentRun> {
        self.timelines.iter().flat_map(|(timeline, runs)| {
            runs.values()
                .zip(runs.keys().skip(1))
                .map(|(end, start)| SegmentRun::new(*timeline, end + 1..=start - 1))
        })
    }

    /// Finds all needed segments that are missing, and the last segment that replay can reach before the first of them.
    pub fn coverage(&self, needs: &[NeededRange]) -> Coverage {
        let mut coverage = Coverage {
            missing: Vec::new(),
            reaches: None,
        };
        for need in needs {
            let newest = need.newest_timeline();
            // An open range ends at the last archived segment, but needs at least its first segment.
            let last = need
                .last
                .unwrap_or_else(|| self.last_archived(newest).unwrap_or(need.first).max(need.first));
            let mut number = need.first;
            while number <= last {
                let archived = need
                    .any_of
                    .iter()
                    .find_map(|timeline| self.run_containing(*timeline, number));
                let (timeline, run_end) = match archived {
                    Some(run) => (run.timeline, run.last.min(last)),
                    None => (newest, self.next_archived(need, number).min(last + 1) - 1),
                };
                if archived.is_none() {
                    coverage.missing.push(SegmentRun::new(timeline, number..=run_end));
                } else if coverage.missing.is_empty() {
                    coverage.reaches = Segment::new(timeline, run_end, self.size);
                }
                number = run_end + 1;
            }
        }
        coverage
    }

    /// Returns the first archived segment number at or after `number` on any of the range's timelines.
    fn next_archived(&self, need: &NeededRange, number: u64) -> u64 {
        let next_on_timeline = |timeline| Some(*self.timelines.get(timeline)?.range(number..).next()?.0);
        need.any_of
            .iter()
            .filter_map(next_on_timeline)
            .min()
            .unwrap_or(u64::MAX)
    }
}

/// A range of consecutive segments that WAL replay reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeededRange {
    /// The timelines under which each segment may be archived, newest first, as the server requests them. Only the last
    /// segment can have more than one, if replay ends before a timeline switch within it.
    pub any_of: Vec<TimelineId>,
    /// The number of the first segment.
    pub first: u64,
    /// The number of the last segment, or `None` if the range extends to the end of the WAL.
    pub last: Option<u64>,
}

impl NeededRange {
    fn newest_timeline(&self) -> TimelineId {
        self.any_of.first().copied().unwrap_or(TimelineId::FIRST)
    }
}

/// How much of the needed WAL is archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    /// The missing runs in replay order, each attributed to the newest timeline that could supply it.
    pub missing: Vec<SegmentRun>,
    /// The last segment before the first missing one; `None` if the first needed segment is missing.
    pub reaches: Option<Segment>,
}

/// Returns the segments needed to replay `history` from `from` (a backup's start, on `timeline`) to the exclusive end
/// `to`, or to the end of the WAL.
///
/// A segment that contains a timeline switch is read from the newest timeline, because promotion copied the earlier
/// part into it.
pub fn needed_segments(
    history: &TimelineHistory,
    size: SegmentSize,
    timeline: TimelineId,
    from: Lsn,
    to: Option<Lsn>,
) -> Result<Vec<NeededRange>, PgError> {
    // Called only for validation: it rejects an end before the start.
    history.legs(timeline, from, to)?;
    let Some(end) = to else {
        return Ok(ranges_of_legs(&history.legs(timeline, from, None)?, size, None));
    };
    let Some(last_byte) = end.checked_sub(1).filter(|lsn| *lsn >= from) else {
        return Ok(Vec::new());
    };
    let last_number = size.number_at(last_byte);
    // Include timelines that start after the end but in the same segment, because the server requests them first.
    let legs: Vec<Leg> = history
        .legs(timeline, from, None)?
        .into_iter()
        .filter(|leg| size.number_at(leg.from) <= last_number)
        .collect();
    let mut needs = ranges_of_legs(&legs, size, Some(last_number));
    let covers_end = |leg: &&Leg| {
        leg.to
            .is_none_or(|to| to >= end || size.number_at(to) > last_number)
    };
    let any_of: Vec<_> = legs
        .iter()
        .rev()
        .filter(covers_end)
        .map(|leg| leg.timeline)
        .collect();
    // Several timelines can supply the last segment, so it gets a range of its own.
    if any_of.len() > 1
        && let Some(last_range) = needs.pop()
    {
        if last_range.first < last_number {
            needs.push(NeededRange {
                last: Some(last_number - 1),
                ..last_range
            });
        }
        needs.push(NeededRange {
            any_of,
            first: last_number,
            last: Some(last_number),
        });
    }
    Ok(needs)
}

/// Returns the segment range of each leg (the part of a history that is on one timeline). A segment that a leg shares
/// with the next leg is assigned to the next. `last` is the number of the final segment.
fn ranges_of_legs(legs: &[Leg], size: SegmentSize, last: Option<u64>) -> Vec<NeededRange> {
    let mut ranges = Vec::new();
    for (index, leg) in legs.iter().enumerate() {
        let first = size.number_at(leg.from);
        // The exclusive end of the range, or `None` if it extends to the end of the WAL.
        let end = match legs.get(index + 1) {
            Some(next_leg) => Some(size.number_at(next_leg.from)),
            None => last.map(|last| last + 1),
        };
        if end.is_none_or(|end| first < end) {
            ranges.push(NeededRange {
                any_of: vec![leg.timeline],
                first,
                last: end.map(|end| end - 1),
            });
        }
    }
    ranges
}

/// The archived WAL of a source, including the WAL in the backup itself.
#[derive(Debug, Clone, Copy)]
pub struct Archive<'a> {
    /// Complete segments.
    pub segments: &'a ArchivedSegments,
    /// Partial segments, each with the position up to which it is known to be filled.
    pub partials: &'a BTreeMap<Segment, Lsn>,
    /// Timeline histories.
    pub histories: &'a BTreeMap<TimelineId, TimelineHistory>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const SIZE: SegmentSize = SegmentSize::MIN;
    const MIB: u64 = 1 << 20;

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    fn run(timeline_number: u32, first: u64, last: u64) -> SegmentRun {
        SegmentRun {
            timeline: timeline(timeline_number),
            first,
            last,
        }
    }

    /// Builds an archive from runs, each given as (timeline, first segment, last segment).
    fn archive(runs: &[(u32, u64, u64)]) -> ArchivedSegments {
        let mut archive = ArchivedSegments::new(SIZE);
        for (number, first, last) in runs {
            archive.insert_run(run(*number, *first, *last)).unwrap();
        }
        archive
    }

    fn need(any_of: &[u32], first: u64, last: impl Into<Option<u64>>) -> NeededRange {
        NeededRange {
            any_of: any_of.iter().copied().map(timeline).collect(),
            first,
            last: last.into(),
        }
    }

    /// Timeline 1 ends in the middle of segment 10, timeline 2 ends at the start of segment 20, and timeline 3 follows.
    fn history() -> TimelineHistory {
        TimelineHistory::root(timeline(1))
            .branch_off(timeline(2), Lsn(10 * MIB + 500), "")
            .unwrap()
            .branch_off(timeline(3), Lsn(20 * MIB), "")
            .unwrap()
    }

    /// The ranges needed to replay `history()` between two byte positions, starting on timeline 1.
    fn needs(from: u64, to: Option<u64>) -> Vec<NeededRange> {
        needed_segments(&history(), SIZE, timeline(1), Lsn(from), to.map(Lsn)).unwrap()
    }

    proptest! {
        #[test]
        fn runs_contain_the_inserted_segments_in_any_order(
            inserted in proptest::collection::vec((1..3_u32, 0..60_u64, 0..5_u64), 0..60),
        ) {
            let mut archive = ArchivedSegments::new(SIZE);
            let mut set = BTreeSet::new();
            for (number, first, more) in inserted {
                archive.insert_run(run(number, first, first + more)).unwrap();
                set.extend((first..=first + more).map(|segment| (number, segment)));
            }
            for number in 1..3 {
                for segment in 0..80 {
                    prop_assert_eq!(archive.contains(timeline(number), segment), set.contains(&(number, segment)));
                }
            }
            let runs: Vec<SegmentRun> = archive.runs().collect();
            prop_assert_eq!(runs.len(), archive.run_count);
            // Runs neither overlap nor touch, and the gaps are exactly the ranges between them.
            let between: Vec<SegmentRun> = runs
                .windows(2)
                .filter(|pair| pair[0].timeline == pair[1].timeline)
                .map(|pair| SegmentRun { timeline: pair[0].timeline, first: pair[0].last + 1, last: pair[1].first - 1 })
                .collect();
            prop_assert!(between.iter().all(|gap| gap.first <= gap.last));
            prop_assert_eq!(archive.gaps().collect::<Vec<_>>(), between);
            let mut again = ArchivedSegments::new(SIZE);
            runs.iter().rev().for_each(|run| again.insert_run(*run).unwrap());
            again.merge(&archive).unwrap();
            prop_assert_eq!(again, archive);
        }

        #[test]
        fn a_needed_segment_is_either_archived_or_missing(
            archived in proptest::collection::vec((1..4_u32, 0..30_u64, 0..6_u64), 0..12),
            from in 0..10 * MIB, len in 1..25 * MIB, open: bool,
        ) {
            let mut archive = ArchivedSegments::new(SIZE);
            for (number, first, more) in archived {
                archive.insert_run(run(number, first, first + more)).unwrap();
            }
            let needs = needs(from, (!open).then_some(from + len));
            let coverage = archive.coverage(&needs);
            let is_missing = |timeline, number: u64| {
                coverage.missing.iter().any(|run| run.timeline == timeline && (run.first..=run.last).contains(&number))
            };
            let mut next = SIZE.number_at(Lsn(from));
            let mut reaches = None;
            for need in &needs {
                // The needed ranges are contiguous.
                prop_assert_eq!(need.first, next);
                let end = need.last.unwrap_or(40);
                next = end + 1;
                for number in need.first..=end {
                    let holder = need.any_of.iter().find(|timeline| archive.contains(**timeline, number));
                    let beyond = need.last.is_none() && number > need.first
                        && !(number..60).any(|later| archive.contains(need.newest_timeline(), later));
                    prop_assert_eq!(is_missing(need.newest_timeline(), number), holder.is_none() && !beyond);
                    if let Some(holder) = holder.filter(|_| coverage.missing.iter().all(|run| number < run.first)) {
                        reaches = Segment::new(*holder, number, SIZE);
                    }
                }
            }
            prop_assert_eq!(coverage.reaches, reaches);
        }
    }

    #[test]
    fn a_segment_with_a_switch_is_read_from_the_new_timeline() {
        let expected = [need(&[1], 3, 9), need(&[2], 10, 19), need(&[3], 20, None)];
        assert_eq!(needs(3 * MIB, None), expected);
        assert_eq!(needs(3 * MIB, Some(20 * MIB)), expected[..2]);
        assert_eq!(needs(3 * MIB, Some(20 * MIB + 1))[2], need(&[3], 20, 20));
        // The backup started in the segment that contains the switch.
        assert_eq!(needs(10 * MIB + 10, Some(12 * MIB)), [need(&[2], 10, 11)]);
    }

    #[test]
    fn a_target_before_a_switch_in_its_segment_accepts_either_timeline() {
        assert_eq!(
            needs(3 * MIB, Some(10 * MIB + 400)),
            [need(&[1], 3, 9), need(&[2, 1], 10, 10)]
        );
        assert_eq!(
            needs(3 * MIB, Some(10 * MIB + 500)),
            [need(&[1], 3, 9), need(&[2, 1], 10, 10)]
        );
        assert_eq!(
            needs(3 * MIB, Some(10 * MIB + 501)),
            [need(&[1], 3, 9), need(&[2], 10, 10)]
        );
        assert_eq!(needs(10 * MIB, Some(10 * MIB + 400)), [need(&[2, 1], 10, 10)]);
        // A segment that ends before the switch is never archived under the new timeline.
        assert_eq!(needs(3 * MIB, Some(10 * MIB)), [need(&[1], 3, 9)]);
        let needs = needs(3 * MIB, Some(10 * MIB + 400));
        for timeline_number in [1, 2] {
            let coverage = archive(&[(1, 3, 9), (timeline_number, 10, 10)]).coverage(&needs);
            assert_eq!(coverage.missing, []);
            assert_eq!(coverage.reaches.unwrap().timeline(), timeline(timeline_number));
        }
        assert_eq!(archive(&[(1, 3, 9)]).coverage(&needs).missing, [run(2, 10, 10)]);
    }

    #[test]
    fn an_empty_range_needs_nothing_and_an_invalid_one_is_rejected() {
        assert_eq!(needs(5, Some(5)), []);
        assert_eq!(needs(0, Some(0)), []);
        assert!(needed_segments(&history(), SIZE, timeline(1), Lsn(5), Some(Lsn(4))).is_err());
        assert!(needed_segments(&history(), SIZE, timeline(1), Lsn(11 * MIB), None).is_err());
    }

    #[test]
    fn open_ended_coverage_stops_at_the_first_gap() {
        let open = needs(8 * MIB, None);
        let full = archive(&[(1, 0, 9), (2, 10, 19), (3, 20, 25)]).coverage(&open);
        assert_eq!((full.missing.len(), full.reaches.unwrap().number()), (0, 25));
        let hole = archive(&[(1, 0, 9), (2, 10, 19), (3, 20, 22), (3, 24, 25)]).coverage(&open);
        assert_eq!(
            (hole.missing, hole.reaches.unwrap().number()),
            (vec![run(3, 23, 23)], 22)
        );
        // With no segment of the newest timeline, at least its first segment is missing.
        let none = archive(&[(1, 0, 9), (2, 10, 17)]).coverage(&open);
        assert_eq!(none.missing, [run(2, 18, 19), run(3, 20, 20)]);
        assert_eq!(archive(&[]).coverage(&open).reaches, None);
    }

    #[test]
    fn the_number_of_runs_is_bounded_and_joining_is_always_possible() {
        let mut archive = ArchivedSegments::new(SIZE);
        for number in 0..PG_ARCHIVE_RANGES_MAX as u64 {
            archive.insert_run(run(1, number * 2, number * 2)).unwrap();
        }
        let more = run(2, 0, 0);
        assert!(matches!(archive.insert_run(more), Err(PgError::TooLarge { .. })));
        assert_eq!(archive.runs().count(), PG_ARCHIVE_RANGES_MAX);
        archive.insert_run(run(1, 1, 1)).unwrap();
        archive.insert_run(more).unwrap();
    }

    #[test]
    fn segments_of_another_size_and_impossible_runs_are_refused() {
        let mut archive = ArchivedSegments::new(SIZE);
        let larger = SegmentSize::MAX.segment_at(timeline(1), Lsn(0));
        assert!(archive.insert(larger).is_err());
        assert!(archive.insert_run(run(1, 5, 4)).is_err());
        assert!(archive.insert_run(run(1, 5, u64::MAX)).is_err());
        archive
            .insert(SIZE.segment_at(timeline(1), Lsn(u64::MAX)))
            .unwrap();
        archive.insert(SIZE.segment_at(timeline(1), Lsn(0))).unwrap();
        assert_eq!(
            archive.gaps().collect::<Vec<_>>(),
            [run(1, 1, SIZE.last_number() - 1)]
        );
        let mut other = ArchivedSegments::new(SegmentSize::MAX);
        other.insert(larger).unwrap();
        assert!(archive.merge(&other).is_err());
    }
}
