//! Tests of the scan with generated WAL. End-to-end tests use the WAL of real servers.

use super::*;
use crate::{
    segment::SegmentSize,
    wal::records::test_wal::{PAGE, START, pages, record},
};
use holdfast_job::wal::{SystemId, TimelineId};

const CLUSTER: Cluster = Cluster {
    system_id: SystemId(7),
    version: PgVersion::V15,
};
const TABLE: RelationId = RelationId {
    database: 5,
    number: 16384,
};
/// The position of the first record, after the segment's header.
const FROM: u64 = START + 40;
const HEAP: u8 = 10;

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

/// A record that changes one page of a fork of [`TABLE`].
fn change(fork: u8, page: u32) -> Vec<u8> {
    let mut bytes = record(HEAP, 0, &[]);
    bytes.truncate(24);
    bytes.extend([0, fork, 0, 0]);
    bytes.extend(words(&[1663, TABLE.database, TABLE.number, page]));
    bytes[0] = bytes.len() as u8;
    bytes
}

/// Links and checksums records that fit in one page, and appends a last one. Returns the page and where that starts.
fn page_of(mut records: Vec<Vec<u8>>) -> (Vec<u8>, u64) {
    records.push(record(XLOG, 0x20, &[]));
    let (mut previous, mut at) = (0_u64, FROM);
    for bytes in &mut records {
        bytes[8..16].copy_from_slice(&previous.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[24..]), &bytes[..20]);
        bytes[20..24].copy_from_slice(&crc.to_le_bytes());
        (previous, at) = (at, at + bytes.len().next_multiple_of(8) as u64);
    }
    let mut page = pages(&records).remove(0);
    page[4] = 1;
    page[24..40].copy_from_slice(&words(&[7, 0, SegmentSize::MIN.bytes(), PAGE as u32]));
    (page, previous)
}

fn scan(page: &[u8], to: u64, backup_end: Option<u64>) -> Result<ChangedPages, &'static str> {
    let first = SegmentSize::MIN.segment_at(TimelineId::FIRST, Lsn(FROM));
    let mut scan = ChangeScan::new(CLUSTER, first, Lsn(FROM), Lsn(to), backup_end.map(Lsn));
    assert_eq!(scan.next_segment(), Some(first));
    page.chunks(1000).for_each(|bytes| scan.feed(bytes));
    assert_eq!(scan.next_segment(), None);
    scan.finish().map_err(|error| error.reason)
}

fn first_mask(records: Vec<Vec<u8>>) -> Result<u128, &'static str> {
    let (page, to) = page_of(records);
    Ok(scan(&page, to, None)?.mask(TABLE, 0))
}

#[test]
fn pages_files_and_databases_are_found() {
    let create = |fork| record(STORAGE, CREATE, &words(&[1663, 5, 16384, fork]));
    let truncate = record(STORAGE, TRUNCATE, &words(&[127, 1663, 5, 16384, 7]));
    let copy = |database| record(DATABASES, 0, &words(&[database, 1663, 1, 1663]));
    assert_eq!(first_mask(vec![change(0, 2), change(2, 0)]), Ok(4));
    assert_eq!(first_mask(vec![create(2), copy(6)]), Ok(0));
    assert_eq!(first_mask(vec![truncate]), Ok(1 << 127));
    assert_eq!(first_mask(vec![create(0)]), Ok(u128::MAX));
    assert_eq!(first_mask(vec![copy(5)]), Ok(u128::MAX));
}

#[test]
fn records_that_are_not_understood_end_the_scan() {
    let kinds = [
        (128, 0),
        (22, 0),
        (HEAP, CHANGES_FILES),
        (STORAGE, 0x30),
        (XLOG, 0x60),
        (XLOG, 0x90),
        (XLOG, 0xe0),
    ];
    for (manager, info) in kinds {
        assert!(
            first_mask(vec![record(manager, info, &[0; 28])]).is_err(),
            "{manager} {info}"
        );
    }
}

#[test]
fn no_damaged_byte_hides_a_page() {
    let (page, to) = page_of(vec![change(0, 1), change(0, 2), change(0, 3)]);
    for offset in 0..(to - START) as usize {
        let mut damaged = page.clone();
        damaged[offset] ^= 0x10;
        // Padding and some fields of the page header are not checked, and have no effect.
        if let Ok(changes) = scan(&damaged, to, None) {
            assert_eq!(changes.mask(TABLE, 0), 0b1110, "{offset}");
        }
    }
    assert_eq!(scan(&page, to + 64, None), Err("is incomplete"));
    assert!(scan(&page, to - 8, None).is_err());
}

#[test]
fn the_end_of_the_earlier_backup_must_be_in_the_wal() {
    for (start, is_same_history) in [(FROM, true), (FROM - 8, false)] {
        let (page, to) = page_of(vec![change(0, 1), record(XLOG, BACKUP_END, &start.to_le_bytes())]);
        assert_eq!(scan(&page, to, Some(to)).is_ok(), is_same_history);
        assert!(scan(&page, to, Some(to - 8)).is_err());
    }
}
