//! Retention of range entries, which hold WAL that was streamed before its segment was finished.

use super::{NeededWal, RECENT_MS, current_files};
use crate::{
    catalog::{
        Queries,
        model::{JournalFile, Now, Source},
    },
    error::Result,
};
use holdfast_core::{StreamRange, is_range_entry};
use holdfast_postgres::{Lsn, Segment, SegmentSize, segment_size_of, segments_of_range};

/// The segment size of a source's current journal; `None` if neither a finished segment nor a snapshot reveals it.
pub(super) fn segment_size(view: &impl Queries, source: &Source) -> Result<Option<SegmentSize>> {
    for file in current_files(view, source) {
        let file = file?;
        if let Ok(size) = SegmentSize::new(file.len)
            && Segment::parse(&file.name, size).is_ok()
        {
            return Ok(Some(size));
        }
        // Range entries sort after all segments.
        if is_range_entry(&file.name) {
            break;
        }
    }
    let newest = view.find_snapshot(&source.source, |snapshot| snapshot.wal.is_some())?;
    let wal = newest.and_then(|snapshot| snapshot.wal);
    Ok(wal.and_then(|wal| segment_size_of(&wal.last, Lsn(wal.stop_lsn))))
}

/// The first and the last segment of a range entry; `None` for other files.
pub(super) fn segments(name: &str, size: Option<SegmentSize>) -> Option<(Segment, Segment)> {
    segments_of_range(&StreamRange::from_entry_name(name)?, size?)
}

/// Whether a snapshot or the recovery window needs a file. A range entry is needed if one of its segments is.
pub(super) fn is_needed(needed: &NeededWal, name: &str, size: Option<SegmentSize>) -> bool {
    match segments(name, size) {
        Some((first, last)) => needed.contains(&first.to_string()) || needed.contains(&last.to_string()),
        None => needed.contains(name),
    }
}

/// Returns up to `max` redundant range entries: heartbeats, and data of segments that have since been archived in full.
/// Such an entry is retained for `RECENT_MS`, because a running restore may still read it. The last entry of a timeline
/// records how far the timeline got, and expires only with its segment.
pub(super) fn superseded(
    view: &impl Queries,
    source: &Source,
    size: Option<SegmentSize>,
    now: Now,
    max: usize,
) -> Result<Vec<String>> {
    let (name, generation) = (&source.source, source.generation());
    let is_old = |file: &JournalFile| now.date.saturating_sub(file.at) >= RECENT_MS;
    let is_finished = |segment: Segment| -> Result<bool> {
        let file = view.journal_file(name, generation, &segment.to_string())?;
        Ok(file.as_ref().is_some_and(is_old))
    };
    let is_superseded = |file: &JournalFile, range: StreamRange| -> Result<bool> {
        match segments(&file.name, size) {
            _ if !is_old(file) => Ok(false),
            _ if range.is_empty() => Ok(true),
            // Only the first and the last segment are looked up, so an entry that covers more than two is kept.
            Some((first, last)) if last.number() - first.number() <= 1 => {
                Ok(is_finished(first)? && is_finished(last)?)
            }
            _ => Ok(false),
        }
    };
    let mut found = Vec::new();
    let mut previous: Option<(JournalFile, StreamRange)> = None;
    for file in current_files(view, source) {
        let file = file?;
        let Some(range) = StreamRange::from_entry_name(&file.name) else {
            continue;
        };
        if let Some((previous_file, previous_range)) = previous.replace((file, range))
            && previous_range.stream == range.stream
            && is_superseded(&previous_file, previous_range)?
        {
            found.push(previous_file.name);
        }
        if found.len() >= max {
            break;
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::StreamId;

    #[test]
    fn a_range_entry_is_needed_like_its_segment() {
        let needed = NeededWal {
            first_timeline: "00000001".into(),
            first_position: "0000000000000005".into(),
            last_timeline: "00000002".into(),
            ranges: Vec::new(),
        };
        let is_kept = |timeline, number: u64, size| {
            let range = StreamRange {
                stream: StreamId(timeline),
                start: number << 20,
                end: (number << 20) + 80,
                last_time: 1,
            };
            is_needed(&needed, &range.entry_name(), size)
        };
        let size = Some(SegmentSize::MIN);
        assert!(is_kept(1, 5, size) && is_kept(2, 3, size));
        assert!(!is_kept(1, 4, size) && !is_kept(3, 9, size));
        // Without the segment size, nothing can be ruled out.
        assert!(is_kept(1, 4, None));
    }
}
