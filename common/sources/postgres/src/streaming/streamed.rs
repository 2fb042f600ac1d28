//! Maps the streams of a journal to WAL segments. A stream's ID is a timeline, and its offsets are WAL positions.
//!
//! A *span* is a contiguous range of streamed WAL. A *heartbeat* is an empty record which shows that the WAL still
//! ended at its position at that time.

use crate::segment::{Segment, SegmentSize};
use holdfast_core::{StreamId, StreamPosition, StreamRange, UnixMillis, coalesce_ranges};
use holdfast_job::wal::{Lsn, TimelineId};

/// Maximum number of finished segments that are only in a stream, because the agent has yet to archive them.
pub const UNARCHIVED_SEGMENTS_MAX: u64 = 5;
/// Maximum number of segments considered at the end of a span. It exceeds [`UNARCHIVED_SEGMENTS_MAX`], so
/// earlier segments should exist as files. If they do not, they count as missing.
const SPAN_SEGMENTS_MAX: u64 = 8;
/// The times of overlapping ranges may be out of order by this much without a wrong date.
const TIME_SKEW_MAX_MS: u64 = 3600 * 1000;
/// The segment size that `initdb` uses by default.
const DEFAULT_SEGMENT_SIZE: u64 = 16 << 20;

/// The WAL that was streamed into a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamedWal {
    /// The contiguous ranges of streamed WAL, sorted by timeline and position.
    spans: Vec<StreamRange>,
}

/// A segment whose beginning was streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamedSegment {
    /// The segment.
    pub segment: Segment,
    /// The end of the contiguous bytes.
    pub end: Lsn,
    /// The time of the last record or heartbeat that follows those bytes without a hole.
    pub complete_at: UnixMillis,
}

impl StreamedSegment {
    /// The position of its first byte.
    pub fn position(&self) -> StreamPosition {
        StreamPosition {
            stream: stream_of(self.segment.timeline()),
            offset: self.segment.start().0,
        }
    }

    /// The number of streamed bytes.
    pub const fn filled(&self) -> u64 {
        self.end.0.saturating_sub(self.segment.start().0)
    }

    /// Whether all of the segment was streamed.
    pub fn is_whole(&self) -> bool {
        Some(self.end) == self.segment.end()
    }
}

impl StreamedWal {
    /// Builds the map from range entries and stream tail frames, in any order.
    pub fn new(ranges: impl IntoIterator<Item = StreamRange>) -> Self {
        let mut ranges: Vec<StreamRange> = ranges.into_iter().collect();
        ranges.sort_unstable_by_key(|range| (range.end_position(), range.last_time));
        // A range is no newer than those after it. Its time is later only if the controllers' date was ahead.
        for index in (1..ranges.len()).rev() {
            let next = ranges[index];
            let range = &mut ranges[index - 1];
            if range.stream == next.stream
                && range.last_time.saturating_sub(next.last_time) > TIME_SKEW_MAX_MS
            {
                range.last_time = next.last_time;
            }
        }
        Self {
            spans: coalesce_ranges(ranges),
        }
    }

    /// Whether nothing was streamed.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The time of the newest record or heartbeat.
    pub fn last_time(&self) -> Option<UnixMillis> {
        self.spans.iter().map(|span| span.last_time).max()
    }

    /// The furthest position that a timeline is known to have reached, and the last time at which its WAL was known to
    /// end there.
    pub fn end(&self, timeline: TimelineId) -> Option<(Lsn, UnixMillis)> {
        let last = self.spans_of(timeline).last()?;
        Some((Lsn(last.end), last.last_time))
    }

    /// Returns the streamed part of `segment`, or `None` if its first byte was not streamed.
    pub fn segment(&self, segment: Segment) -> Option<StreamedSegment> {
        let start = segment.start().0;
        let span = self
            .spans_of(segment.timeline())
            .iter()
            .find(|span| span.start <= start && start < span.end)?;
        Some(StreamedSegment {
            segment,
            end: Lsn(span.end).min(segment.end()?),
            complete_at: span.last_time,
        })
    }

    /// The segments whose beginnings were streamed. Finished files may exist for some of them.
    pub fn segments(&self, size: SegmentSize) -> impl Iterator<Item = StreamedSegment> {
        let bytes = u64::from(size.bytes());
        let spans = self.spans.iter().filter(|span| !span.is_empty());
        spans.flat_map(move |span| {
            let last = (span.end - 1) / bytes;
            let first = span
                .start
                .div_ceil(bytes)
                .max(last.saturating_sub(SPAN_SEGMENTS_MAX - 1));
            (first..=last).filter_map(move |number| {
                let segment = Segment::new(timeline_of(span.stream)?, number, size)?;
                Some(StreamedSegment {
                    segment,
                    end: Lsn(span.end).min(segment.end()?),
                    complete_at: span.last_time,
                })
            })
        })
    }

    /// The latest time at which the WAL was known to end within a finished segment, or exactly at its end.
    pub fn complete_at(&self, segment: Segment) -> Option<UnixMillis> {
        let spans = self.spans_of(segment.timeline()).iter();
        spans
            .filter(|span| segment.size().segment_before(segment.timeline(), Lsn(span.end)) == Some(segment))
            .map(|span| span.last_time)
            .max()
    }

    /// Returns the streamed positions of a timeline at which a segment might begin, the most likely first. A caller
    /// that does not know the segment size can read it from the segment header at such a position.
    pub fn possible_headers(&self, timeline: TimelineId) -> Vec<StreamPosition> {
        let mut found = Vec::new();
        let spans = self
            .spans_of(timeline)
            .iter()
            .rev()
            .filter(|span| !span.is_empty());
        for span in spans.take(2) {
            for size in valid_sizes().rev() {
                let bytes = u64::from(size.bytes());
                let position = StreamPosition {
                    stream: span.stream,
                    offset: (span.end - 1) / bytes * bytes,
                };
                if position.offset >= span.start && !found.contains(&position) {
                    found.push(position);
                }
            }
        }
        found
    }

    fn spans_of(&self, timeline: TimelineId) -> &[StreamRange] {
        let stream = stream_of(timeline);
        let first = self.spans.partition_point(|span| span.stream < stream);
        let end = self.spans.partition_point(|span| span.stream <= stream);
        &self.spans[first..end]
    }
}

/// The first and the last segment of a range. A heartbeat belongs to the segment that holds the byte before it.
pub fn segments_of_range(range: &StreamRange, size: SegmentSize) -> Option<(Segment, Segment)> {
    let timeline = timeline_of(range.stream)?;
    let last = size.segment_before(timeline, Lsn(range.end))?;
    Some((size.segment_at(timeline, Lsn(range.start)).min(last), last))
}

/// Returns the segment size for which segment `name` contains the byte before `end`. If several fit, the default size
/// is preferred.
pub fn segment_size_of(name: &str, end: Lsn) -> Option<SegmentSize> {
    let last = end.checked_sub(1)?;
    let mut sizes = SegmentSize::new(DEFAULT_SEGMENT_SIZE)
        .into_iter()
        .chain(valid_sizes());
    sizes.find(|size| Segment::parse(name, *size).is_ok_and(|segment| segment.holds(last)))
}

fn valid_sizes() -> impl DoubleEndedIterator<Item = SegmentSize> {
    let shifts = SegmentSize::MIN.bytes().ilog2()..=SegmentSize::MAX.bytes().ilog2();
    shifts.filter_map(|shift| SegmentSize::new(1_u64 << shift).ok())
}

fn stream_of(timeline: TimelineId) -> StreamId {
    StreamId(u64::from(timeline.get()))
}

fn timeline_of(stream: StreamId) -> Option<TimelineId> {
    TimelineId::new(u32::try_from(stream.0).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn range(start: u64, end: u64, last_time: UnixMillis) -> StreamRange {
        StreamRange {
            stream: StreamId(1),
            start,
            end,
            last_time,
        }
    }

    fn segment(number: u64) -> Segment {
        Segment::new(TimelineId::FIRST, number, SegmentSize::MIN).unwrap()
    }

    #[test]
    fn later_wal_corrects_a_wrong_date() {
        let wrong = 72 * TIME_SKEW_MAX_MS;
        let wal = StreamedWal::new([range(0, 10, 100), range(10, 20, wrong), range(20, 30, 200)]);
        assert_eq!(wal.last_time(), Some(200));
    }

    #[test]
    fn a_segment_ends_at_its_first_hole() {
        let wal = StreamedWal::new([
            range(5 * MIB, 5 * MIB + 80, 10),
            range(5 * MIB + 80, 5 * MIB + 160, 20),
            range(5 * MIB + 800, 5 * MIB + 880, 30),
        ]);
        let found = wal.segment(segment(5)).unwrap();
        assert_eq!((found.filled(), found.complete_at), (160, 20));
        assert!(!found.is_whole());
        assert_eq!(wal.segments(SegmentSize::MIN).collect::<Vec<_>>(), [found]);
        assert_eq!(wal.end(TimelineId::FIRST), Some((Lsn(5 * MIB + 880), 30)));
        assert_eq!(wal.segment(segment(4)), None);
    }

    #[test]
    fn a_heartbeat_on_a_boundary_belongs_to_the_finished_segment() {
        let heartbeat = range(6 * MIB, 6 * MIB, 40);
        let wal = StreamedWal::new([heartbeat]);
        assert_eq!(wal.complete_at(segment(5)), Some(40));
        assert_eq!(
            (wal.complete_at(segment(6)), wal.segment(segment(6))),
            (None, None)
        );
        assert_eq!(
            segments_of_range(&heartbeat, SegmentSize::MIN),
            Some((segment(5), segment(5)))
        );
    }

    #[test]
    fn a_huge_range_yields_a_bounded_number_of_segments() {
        let wal = StreamedWal::new([range(0, u64::MAX / 2, 1)]);
        assert_eq!(wal.segments(SegmentSize::MIN).count() as u64, SPAN_SEGMENTS_MAX);
    }

    #[test]
    fn the_size_follows_from_a_name_and_a_position() {
        let size = |end| segment_size_of("000000010000000000000003", Lsn(end)).map(SegmentSize::bytes);
        assert_eq!(size(3 * MIB + 8), Some(1 << 20));
        assert_eq!(size(49 * MIB), Some(16 << 20));
        assert_eq!(size(8), None);
    }
}
