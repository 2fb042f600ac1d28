//! Determines from the catalog which parts of a stream tail are already covered by the journal's pages.
//!
//! A *stream tail* holds the newest frames of a source's stream. A frame is *covered*, and can be removed, once the
//! journal has its bytes in a range entry or a WAL segment, or once retention has expired them.

use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::{ExpiredRanges, Journal, JournalFile},
        paged,
        query::ranges::RangeQueries as _,
    },
    error::Result,
};
use holdfast_core::{Generation, RANGE_ENTRY_PREFIX, StreamId, StreamRange, coalesce_ranges, limits};
use holdfast_postgres::{Lsn, Segment, SegmentSize, TimelineId};
use holdfast_repo::tail::TailId;

/// Number of journal files read at a time.
const FILES_PER_READ: usize = 64;
/// Sorts after every hexadecimal digit.
const AFTER_DIGITS: char = 'g';

/// The stream ranges that a journal has stored or expired, and that its tail therefore no longer needs.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The coalesced ranges of the journal's range entries, which are files that each hold a part of a stream.
    entries: Vec<StreamRange>,
    /// The coalesced ranges of the WAL segments that are stored or have expired. Their `last_time` is 0.
    segments: Vec<StreamRange>,
    expired: Option<ExpiredRanges>,
    /// Ranges of files whose page has its root object in the catalog, but not yet in enough stores. `recover` would not
    /// find them, so they cover nothing yet.
    pending: Vec<StreamRange>,
}

impl Coverage {
    /// Reads the coverage from the journal files that touch these ranges.
    pub(super) fn read(
        view: &CatalogView,
        id: &TailId,
        journal: &Journal,
        ranges: &[StreamRange],
    ) -> Result<Self> {
        let mut coverage = Self {
            expired: journal.expired,
            ..Self::default()
        };
        let size = segment_size(view, id)?;
        for range in coalesce_ranges(ranges.iter().copied()) {
            coverage.add_entries(view, id, &range)?;
            if let Some(size) = size {
                coverage.add_segments(view, id, &range, size)?;
            }
        }
        // WAL segments that retention has deleted count as covered too.
        for pruned in &journal.pruned {
            let span = |name: &str| segment_range(name, size?);
            if let (Some(first), Some(last)) = (span(&pruned.first), span(&pruned.last)) {
                coverage.segments.push(StreamRange {
                    end: last.end,
                    ..first
                });
            }
        }
        coverage.entries = coalesce_ranges(std::mem::take(&mut coverage.entries));
        coverage.segments = coalesce_ranges(std::mem::take(&mut coverage.segments));
        Ok(coverage)
    }

    /// Whether a frame with this range adds nothing to the journal.
    pub(super) fn contains(&self, frame: &StreamRange) -> bool {
        // The frame must start before the segment's end. An empty heartbeat frame exactly at the end is newer than the
        // segment, so it is not covered.
        let in_segment = |span: &StreamRange| {
            span.stream == frame.stream
                && (span.start..span.end).contains(&frame.start)
                && frame.end <= span.end
        };
        self.is_expired(frame)
            || self.entries.iter().any(|span| span.covers(frame))
            || self.segments.iter().any(in_segment)
    }

    /// Whether some frame within these ranges may be covered.
    pub(super) fn may_contain_part_of(&self, ranges: &[StreamRange]) -> bool {
        ranges.iter().any(|range| {
            let mut spans = self.entries.iter().chain(&self.segments);
            let start = StreamRange {
                end: range.start,
                last_time: 0,
                ..*range
            };
            self.is_expired(&start) || spans.any(|span| touches(span, range))
        })
    }

    /// Whether some files cover nothing yet only because their root is pending. The coverage will then grow without a
    /// new page.
    pub(super) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn is_expired(&self, range: &StreamRange) -> bool {
        self.expired.is_some_and(|ExpiredRanges { before, until }| {
            range.end_position() <= before && range.last_time <= until
        })
    }

    /// Adds the range entries that touch `range`.
    fn add_entries(&mut self, view: &CatalogView, id: &TailId, range: &StreamRange) -> Result<()> {
        let name = |offset: u64| format!("{RANGE_ENTRY_PREFIX}{:016x}.{offset:016x}.", range.stream.0);
        // Entry names sort by start offset. An overlapping entry starts at most one maximum entry length earlier.
        let after = name(range.start.saturating_sub(limits::STREAM_ENTRY_MAX as u64));
        let before = format!("{}{AFTER_DIGITS}", name(range.end));
        visit_files(view, id, &after, &before, |file| {
            if let Some(entry) =
                StreamRange::from_entry_name(&file.name).filter(|entry| touches(entry, range))
            {
                match view.pending_root(file.page)? {
                    Some(_) => self.pending.push(entry),
                    None => self.entries.push(entry),
                }
            }
            Ok(true)
        })
    }

    /// Adds the complete WAL segments that touch `range`.
    fn add_segments(
        &mut self,
        view: &CatalogView,
        id: &TailId,
        range: &StreamRange,
        size: SegmentSize,
    ) -> Result<()> {
        let Some(timeline) = u32::try_from(range.stream.0).ok().and_then(TimelineId::new) else {
            return Ok(());
        };
        let name = |offset| size.segment_at(timeline, Lsn(offset)).to_string();
        let (mut after, before) = (name(range.start), format!("{}{AFTER_DIGITS}", name(range.end)));
        // The lower bound is exclusive. Drop the last character, so that it sorts just before the first segment's name.
        after.pop();
        visit_files(view, id, &after, &before, |file| {
            let segment = segment_range(&file.name, size).filter(|segment| segment.len() == file.len);
            if let Some(segment) = segment.filter(|segment| touches(segment, range)) {
                match view.pending_root(file.page)? {
                    Some(_) => self.pending.push(segment),
                    None => self.segments.push(segment),
                }
            }
            Ok(true)
        })
    }
}

/// The number of bytes of `wanted` that are neither in the journal's files nor in `extra_ranges`. Ranges that have
/// expired entirely do not count.
pub(crate) fn missing_bytes(
    view: &CatalogView,
    id: &TailId,
    wanted: &[StreamRange],
    extra_ranges: &[StreamRange],
) -> Result<u64> {
    let coverage = match view.journal_of(&id.source, Generation(id.generation))? {
        Some(journal) => Coverage::read(view, id, &journal, wanted)?,
        None => Coverage::default(),
    };
    let known = [
        &coverage.entries[..],
        &coverage.segments[..],
        &coverage.pending[..],
        extra_ranges,
    ]
    .concat();
    let known = coalesce_ranges(known);
    let mut missing = 0_u64;
    for range in coalesce_ranges(wanted.iter().copied()) {
        if !coverage.is_expired(&range) {
            let spans = known.iter().filter(|span| touches(span, &range));
            let present: u64 = spans
                .map(|span| span.end.min(range.end) - span.start.max(range.start))
                .sum();
            missing = missing.saturating_add(range.len() - present);
        }
    }
    Ok(missing)
}

/// A stored WAL segment that contains some bytes of the range.
pub(crate) fn stored_segment(
    view: &CatalogView,
    id: &TailId,
    range: &StreamRange,
) -> Result<Option<Segment>> {
    let timeline = u32::try_from(range.stream.0).ok().and_then(TimelineId::new);
    let (Some(timeline), Some(size)) = (timeline, segment_size(view, id)?) else {
        return Ok(None);
    };
    // A writer never puts more than one segment boundary into a frame.
    for offset in [range.start, range.end.saturating_sub(1)] {
        let segment = size.segment_at(timeline, Lsn(offset));
        let file = view.journal_file(&id.source, Generation(id.generation), &segment.to_string())?;
        if file.is_some() {
            return Ok(Some(segment));
        }
    }
    Ok(None)
}

/// Whether two ranges of the same stream overlap or are adjacent.
fn touches(one: &StreamRange, other: &StreamRange) -> bool {
    one.stream == other.stream && one.start <= other.end && other.start <= one.end
}

/// The positions of the WAL segment with this name.
pub(crate) fn segment_range(name: &str, size: SegmentSize) -> Option<StreamRange> {
    let segment = Segment::parse(name, size).ok()?;
    Some(StreamRange {
        stream: StreamId(segment.timeline().get().into()),
        start: segment.start().0,
        end: segment.end()?.0,
        last_time: 0,
    })
}

/// The size of the journal's WAL segments; `None` if it has no segments.
fn segment_size(view: &CatalogView, id: &TailId) -> Result<Option<SegmentSize>> {
    let mut found = None;
    visit_files(view, id, "", RANGE_ENTRY_PREFIX, |file| {
        let size = SegmentSize::new(file.len).ok();
        found = size.filter(|size| Segment::parse(&file.name, *size).is_ok());
        Ok(found.is_none())
    })?;
    Ok(found)
}

/// Calls `visit` for the journal files whose names are strictly between the bounds, until it returns false.
fn visit_files(
    view: &CatalogView,
    id: &TailId,
    after: &str,
    before: &str,
    mut visit: impl FnMut(&JournalFile) -> Result<bool>,
) -> Result<()> {
    let generation = Generation(id.generation);
    let start = keys::journal_file(&id.source, generation, after);
    let files = paged(|after, limit| view.journal_files(&id.source, generation, after, limit));
    for file in files.after(Some(start)).page_size(FILES_PER_READ) {
        let file = file?;
        if file.name.as_str() >= before || !visit(&file)? {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::model::StreamPosition;

    /// Builds the range `start..end` of a stream, whose last record has the time `last_time`.
    fn range(stream: u64, start: u64, end: u64, last_time: u64) -> StreamRange {
        StreamRange {
            stream: StreamId(stream),
            start,
            end,
            last_time,
        }
    }

    #[test]
    fn a_frame_is_covered_only_if_it_adds_neither_bytes_nor_time() {
        let coverage = Coverage {
            entries: vec![range(5, 100, 200, 50)],
            segments: vec![range(6, 1000, 2000, 0)],
            expired: Some(ExpiredRanges {
                before: StreamPosition {
                    stream: StreamId(2),
                    offset: 10,
                },
                until: 20,
            }),
            pending: vec![range(7, 0, 100, 50)],
        };
        for (frame, expected) in [
            (range(5, 150, 200, 50), true),
            (range(5, 200, 200, 51), false),
            (range(5, 150, 201, 50), false),
            (range(4, 150, 200, 50), false),
            (range(6, 1900, 2000, 99), true),
            (range(6, 1900, 1900, 99), true),
            (range(6, 2000, 2000, 99), false),
            (range(6, 1900, 2001, 99), false),
            (range(1, 500, 600, 20), true),
            (range(2, 0, 10, 21), false),
            (range(2, 5, 11, 20), false),
            (range(7, 0, 100, 50), false),
        ] {
            assert_eq!(coverage.contains(&frame), expected, "{frame:?}");
            assert!(!expected || coverage.may_contain_part_of(&[frame]), "{frame:?}");
        }
    }
}
