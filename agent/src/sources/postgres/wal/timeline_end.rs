//! Where the WAL of a timeline ends in its last segment, and whether two copies of that are the same.
//!
//! A server that follows another one to a new timeline archives the old one's last segment as it is: the WAL up to where the
//! timeline was left, and behind that what the recycled file held before, which is different on each server. So two copies that
//! are equal up to there are the same. A server that stayed on the old timeline may have written more of it: that is told by what
//! stands behind, and counts.

use holdfast_postgres::{Lsn, Segment, WAL_HEADER_LEN, WalHeader};
use std::{collections::BTreeSet, fs::File, io, os::unix::fs::FileExt as _};

/// Where a page's header has its own position.
const POSITION: std::ops::Range<usize> = 8..16;
/// Shortest record: its header.
const RECORD_MIN: u32 = 24;
/// Bytes of a record that tell its length and where the one before it began.
const RECORD_HEAD: usize = 16;
/// Bytes that are compared at a time.
const PIECE: usize = 1 << 20;

/// The first of these positions, at which the segment's timeline was left, where that timeline's WAL ends in this copy.
///
/// # Errors
/// When it cannot be read.
pub(super) fn find(file: &File, segment: Segment, left: &BTreeSet<Lsn>) -> io::Result<Option<Lsn>> {
    for at in left {
        if !goes_on(file, segment, *at)? {
            return Ok(Some(*at));
        }
    }
    Ok(None)
}

/// Whether two copies of a segment are equal up to a position in it.
///
/// # Errors
/// When they cannot be read that far.
pub(super) fn are_equal(one: &File, other: &File, segment: Segment, end: Lsn) -> io::Result<bool> {
    let len = end.bytes_since(segment.start()).unwrap_or(0);
    let (mut first, mut second) = (vec![0; PIECE], vec![0; PIECE]);
    let mut at = 0;
    while at < len {
        let now = usize::try_from(len - at).map_or(PIECE, |left| left.min(PIECE));
        one.read_exact_at(&mut first[..now], at)?;
        other.read_exact_at(&mut second[..now], at)?;
        if first[..now] != second[..now] {
            return Ok(false);
        }
        at += now as u64;
    }
    Ok(true)
}

/// Whether a server wrote more of the segment's timeline at that position.
fn goes_on(file: &File, segment: Segment, at: Lsn) -> io::Result<bool> {
    let mut head = [0; WAL_HEADER_LEN];
    file.read_exact_at(&mut head, 0)?;
    let header = WalHeader::decode(&head).map_err(io::Error::other)?;
    let page = u64::from(header.block_len.max(1));
    let offset = at.bytes_since(segment.start()).unwrap_or(0);
    let next = offset.next_multiple_of(page);
    if next < u64::from(segment.size().bytes()) {
        let mut head = [0; POSITION.end];
        file.read_exact_at(&mut head, next)?;
        let position = head[POSITION].first_chunk().copied().map(u64::from_le_bytes);
        if position == Some(segment.start().0 + next) {
            return Ok(true);
        }
    }
    // Records begin at multiples of eight: behind the last one there is room for nothing, or for that.
    let room = usize::try_from(next - offset).map_or(RECORD_HEAD, |room| room.min(RECORD_HEAD));
    let mut record = [0; RECORD_HEAD];
    file.read_exact_at(&mut record[..room], offset)?;
    Ok(is_record(&record[..room], segment, at))
}

/// Whether these bytes begin a record that was written behind the WAL before that position. In what a recycled file held, the record
/// before lies at least a whole segment back: servers recycle no later ones.
fn is_record(bytes: &[u8], segment: Segment, at: Lsn) -> bool {
    let len = bytes.first_chunk().copied().map_or(0, u32::from_le_bytes);
    let before = bytes.get(8..).and_then(|rest| rest.first_chunk()).copied();
    let oldest = segment
        .start()
        .0
        .saturating_sub(u64::from(segment.size().bytes()));
    let is_next = |before| (oldest..at.0).contains(&u64::from_le_bytes(before));
    len >= RECORD_MIN && before.is_none_or(is_next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{SegmentSize, TimelineId};

    const PAGE: u64 = 8192;
    const LEN: usize = 1 << 20;

    fn segment() -> Segment {
        Segment::new(TimelineId::FIRST, 9, SegmentSize::new(LEN as u64).unwrap()).unwrap()
    }

    /// A segment of a server of version 15 whose WAL ends at an offset; behind it another one's content.
    fn ended(at: u64, recycled: u64) -> Vec<u8> {
        let start = segment().start().0;
        let mut bytes = Vec::with_capacity(LEN);
        for page in 0..LEN as u64 / PAGE {
            let from = if page * PAGE < at { start } else { recycled };
            let mut head = vec![0; PAGE as usize];
            head[..2].copy_from_slice(&0xD110_u16.to_le_bytes());
            head[2..4].copy_from_slice(&(2 * u16::from(page == 0)).to_le_bytes());
            head[4] = 1;
            head[8..16].copy_from_slice(&(from + page * PAGE).to_le_bytes());
            head[32..36].copy_from_slice(&(LEN as u32).to_le_bytes());
            head[36..40].copy_from_slice(&(PAGE as u32).to_le_bytes());
            bytes.extend(head);
        }
        // Whatever stands there, a record of that file began where ours ended.
        if !at.is_multiple_of(PAGE) {
            put_record(&mut bytes, at, recycled + at - 64);
        }
        bytes
    }

    fn put_record(bytes: &mut [u8], at: u64, before: u64) {
        let at = at as usize;
        bytes[at..at + 4].copy_from_slice(&100_u32.to_le_bytes());
        bytes[at + 8..at + 16].copy_from_slice(&before.to_le_bytes());
    }

    fn file(bytes: &[u8]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        file
    }

    fn found(bytes: &[u8], left: &[u64]) -> Option<u64> {
        let start = segment().start();
        let left = left.iter().map(|at| start.checked_add(*at).unwrap()).collect();
        let end = find(&file(bytes), segment(), &left).unwrap();
        end.map(|end| end.bytes_since(start).unwrap())
    }

    #[test]
    fn it_ends_where_nothing_of_the_timeline_follows() {
        for at in [PAGE + 800, 3 * PAGE, 5 * PAGE - 16, LEN as u64 - 64] {
            for recycled in [segment().start().0 - 2 * LEN as u64, 0] {
                assert_eq!(found(&ended(at, recycled), &[at]), Some(at), "{at}");
            }
        }
        let at = PAGE + 800;
        assert_eq!(found(&ended(at, 0), &[]), None);
        // Left twice, and followed to the later place.
        assert_eq!(found(&ended(3 * PAGE, 0), &[at, 3 * PAGE]), Some(3 * PAGE));
    }

    #[test]
    fn what_its_server_wrote_behind_counts() {
        let at = PAGE + 800;
        let start = segment().start().0;
        // On the same page, behind a record of this segment or of the one before, and on the next.
        for before in [start + at - 64, start - 64] {
            let mut bytes = ended(at, 0);
            put_record(&mut bytes, at, before);
            assert_eq!(found(&bytes, &[at]), None);
        }
        assert_eq!(found(&ended(3 * PAGE, 0), &[at]), None);
        assert_eq!(found(&ended(3 * PAGE, 0), &[2 * PAGE]), None);
    }

    #[test]
    fn copies_are_compared_up_to_the_end_and_no_further() {
        let at = PAGE + 800;
        let end = segment().start().checked_add(at).unwrap();
        let one = ended(at, 0);
        let mut other = ended(at, 4096);
        assert!(one != other);
        assert!(are_equal(&file(&one), &file(&other), segment(), end).unwrap());
        other[at as usize - 1] ^= 1;
        assert!(!are_equal(&file(&one), &file(&other), segment(), end).unwrap());
        assert!(are_equal(&file(&one), &file(&other[..100]), segment(), end).is_err());
    }
}
