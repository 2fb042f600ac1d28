//! Detects a segment that its primary had not finished: one that is neither full nor ended by a switch record.

use crate::{
    segment::Segment,
    version::PAGE_LEN,
    wal::records::{Records, SWITCH, timeline_of},
};

/// Whether a segment's WAL ends before the segment does. `read` fills a page from an offset, and is called about a
/// dozen times.
pub fn is_unfinished<E>(
    segment: Segment,
    mut read: impl FnMut(&mut [u8], u64) -> Result<(), E>,
) -> Result<bool, E> {
    let (page_len, start) = (PAGE_LEN as u64, segment.start().0);
    let page_count = u64::from(segment.size().bytes()) / page_len;
    let mut page = vec![0; PAGE_LEN];
    // Find the last written page by binary search. Written pages form a prefix; the rest are zeros, or carry positions
    // from before the file was recycled.
    let (mut last_written, mut first_unwritten) = (0, page_count);
    while last_written + 1 < first_unwritten {
        let middle = last_written + (first_unwritten - last_written) / 2;
        read(&mut page, middle * page_len)?;
        if timeline_of(&page, start + middle * page_len).is_some() {
            last_written = middle;
        } else {
            first_unwritten = middle;
        }
    }
    let (mut records, mut is_switched, mut is_full) = (Records::default(), false, false);
    // The switch record may begin on the preceding page.
    for number in last_written.saturating_sub(1)..=last_written {
        read(&mut page, number * page_len)?;
        is_full = records.parse_page(
            &page,
            start + number * page_len,
            |_| 0,
            |record| is_switched |= record.kind() == Some(SWITCH),
        );
    }
    let is_finished = is_switched || (is_full && first_unwritten == page_count);
    Ok(!is_finished)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        segment::SegmentSize,
        wal::records::test_wal::{START, pages, record},
    };
    use holdfast_job::wal::{Lsn, TimelineId};

    fn is_unfinished_with(records: &[Vec<u8>]) -> bool {
        let size = SegmentSize::MIN;
        let mut bytes = pages(records).concat();
        bytes.resize(size.bytes() as usize, 0);
        let read = |page: &mut [u8], at: u64| {
            page.copy_from_slice(&bytes[at as usize..][..PAGE_LEN]);
            Ok::<_, ()>(())
        };
        is_unfinished(size.segment_at(TimelineId::FIRST, Lsn(START)), read).unwrap()
    }

    #[test]
    fn only_a_switch_or_a_full_last_page_finishes_a_segment() {
        let filler = |count| vec![record(10, 0, &[7; 1000]); count];
        for count in [1, 8, 500] {
            let mut records = filler(count);
            assert!(is_unfinished_with(&records), "{count}");
            records.push(record(0, 0x40, &[]));
            assert!(!is_unfinished_with(&records), "{count}");
        }
        assert!(!is_unfinished_with(&filler(1100)));
    }
}
