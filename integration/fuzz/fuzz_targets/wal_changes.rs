//! Fuzzes the search for changed pages in WAL. The input is a version, then records, each with its length, type and
//! resource manager. The records are given valid headers and checksums, so that they reach the decoders.

#![no_main]

use holdfast_postgres::{ChangeScan, Cluster, Lsn, PgVersion, RelationId, SegmentSize, SystemId, TimelineId};
use libfuzzer_sys::fuzz_target;

const START: u64 = 1 << 20;
const FIRST_RECORD: Lsn = Lsn(START + 40);
/// The WAL is one page of the largest size, so that no record has to be split.
const WAL_PAGE_LEN: usize = 64 * 1024;
/// A record that changes page 3 of the relation 5/16384: its type, its resource manager and its block reference.
const KNOWN_CHANGE: [u8; 22] = [
    0, 10, 0, 0, 0, 0, 0x7f, 6, 0, 0, 5, 0, 0, 0, 0, 0x40, 0, 0, 3, 0, 0, 0,
];
/// A record without a body, at which the scan ends.
const NO_OPERATION: [u8; 2] = [0x20, 0];

/// Returns the page, and the position of its last record.
fn wal(version: PgVersion, mut input: &[u8]) -> (Vec<u8>, Lsn) {
    let mut records = vec![&KNOWN_CHANGE[..]];
    while let Some((len, rest)) = input.split_first().filter(|_| records.len() < 200) {
        let record;
        (record, input) = rest.split_at(usize::from(*len).min(rest.len()));
        records.push(record);
    }
    records.push(&NO_OPERATION);
    let mut page = version.wal_magic().to_le_bytes().to_vec();
    page.extend([2, 0, 1, 0, 0, 0]);
    page.extend([START, 0, 0].map(u64::to_le_bytes).concat());
    page.extend([1 << 20, WAL_PAGE_LEN as u32].map(u32::to_le_bytes).concat());
    let mut previous = 0_u64;
    for record in records {
        let [info, manager, body @ ..] = record else {
            continue;
        };
        let mut header = [24 + body.len() as u32, 0].map(u32::to_le_bytes).concat();
        header.extend(previous.to_le_bytes());
        header.extend([*info, *manager, 0, 0]);
        header.extend(crc32c::crc32c_append(crc32c::crc32c(body), &header).to_le_bytes());
        previous = START + page.len() as u64;
        page.extend(header.iter().chain(body));
        page.resize(page.len().next_multiple_of(8), 0);
    }
    page.resize(WAL_PAGE_LEN, 0);
    (page, Lsn(previous))
}

fuzz_target!(|bytes: &[u8]| {
    let Some((version, input)) = bytes.split_first() else {
        return;
    };
    let version = PgVersion::ALL[usize::from(*version) % PgVersion::ALL.len()];
    let (page, last) = wal(version, input);
    let scan = |bytes: &[u8], piece: usize| {
        let cluster = Cluster {
            system_id: SystemId(0),
            version,
        };
        let first = SegmentSize::MIN.segment_at(TimelineId::FIRST, FIRST_RECORD);
        let mut scan = ChangeScan::new(cluster, first, FIRST_RECORD, last, None);
        while scan.next_segment().is_some() {
            bytes.chunks(piece).for_each(|part| scan.feed(part));
        }
        scan.finish()
    };
    let result = scan(&page, usize::MAX);
    assert_eq!(result, scan(&page, 4099));
    // No later record may hide the known change.
    if let Ok(changes) = result {
        let relation = RelationId {
            database: 5,
            number: 16384,
        };
        assert_ne!(changes.mask(relation, 0) & 8, 0);
    }
    // The input itself is also tried as WAL, after a valid segment header.
    let mut raw = [&page[..40], input].concat();
    raw.resize(WAL_PAGE_LEN, 0);
    let _ = scan(&raw, usize::MAX);
});
