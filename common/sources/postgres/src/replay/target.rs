//! Locates a time, transaction, name or position target in the WAL.
//!
//! PostgreSQL finds the target only during replay, and fails at the end of the WAL if it was never reached. A time is
//! reached only at a transaction that ended later, and a position only at a record that starts at or after it. Scanning
//! first tells the caller which WAL is needed. Source: the documentation, "Recovery Target", and the behaviour of real
//! servers (`tests/real_server`).

use crate::{
    replay::recovery::RecoveryTarget,
    segment::Segment,
    wal::{
        pages::Pages,
        records::{Record, RecordKind, Records, TRANSACTIONS},
    },
};
use holdfast_job::wal::Lsn;
use jiff::Timestamp;
use std::io::{self, Write};

/// Record types that end a transaction: commit and abort, of ordinary and prepared transactions. The highest bit is an
/// unrelated flag.
const TRANSACTION_ENDS: [u8; 4] = [0x00, 0x20, 0x30, 0x40];
/// Record types that end a prepared transaction. They store its ID at a variable offset.
const PREPARED_ENDS: [u8; 2] = [0x30, 0x40];
/// The record of a restore point.
const RESTORE_POINT: RecordKind = RecordKind {
    manager: 0,
    info: 0x70,
};
/// Number of bytes to capture from these records: the header, the blocks before the data, a time, and a 64-byte name.
const CAPTURE_LEN: usize = 128;
/// The record that prepares a transaction, and the offset of the time in its data.
const PREPARE: RecordKind = RecordKind {
    manager: TRANSACTIONS,
    info: 0x10,
};
const PREPARE_TIME_OFFSET: usize = 16;

/// The recovery target, in the form that is compared with records.
#[derive(Debug, Clone)]
enum SearchTarget {
    /// The first transaction that ended after `at`, or exactly at `at` if the target is exclusive.
    Time {
        at: i64,
        inclusive: bool,
    },
    Xid(u32),
    Name(String),
    /// The first record that starts at or after this position.
    Lsn(Lsn),
}

/// Searches consecutive segments for a recovery target. Their bytes are passed in through `Write`.
#[derive(Debug)]
pub struct TargetScan {
    target: SearchTarget,
    /// Records that start before this position are not replayed.
    from: Lsn,
    records: Records,
    pages: Pages,
    /// The start of the last record before the target that ends or prepares a transaction.
    last_before: Option<Lsn>,
    /// The start of the record at which recovery would stop.
    reached: Option<Lsn>,
    /// Whether every relevant record could be compared with the target.
    is_sure: bool,
    /// When the latest transaction ended, in microseconds since 1970.
    newest_end_micros: Option<i64>,
}

impl TargetScan {
    /// Creates a scan of the WAL that is replayed from `from`, starting with `segment`. Returns `None` for a target
    /// that does not depend on records.
    pub fn new(target: &RecoveryTarget, inclusive: bool, from: Lsn, segment: Segment) -> Option<Self> {
        let search_target = match target {
            RecoveryTarget::Time(time) => SearchTarget::Time {
                at: time.as_microsecond(),
                inclusive,
            },
            // PostgreSQL uses only the low 32 bits.
            RecoveryTarget::Xid(xid) => SearchTarget::Xid(*xid as u32),
            RecoveryTarget::Name(name) => SearchTarget::Name(name.clone()),
            RecoveryTarget::Lsn(lsn) => SearchTarget::Lsn(*lsn),
            RecoveryTarget::Latest | RecoveryTarget::Immediate => return None,
        };
        Some(Self {
            target: search_target,
            from,
            records: Records::default(),
            pages: Pages::new(segment),
            last_before: None,
            reached: None,
            is_sure: true,
            newest_end_micros: None,
        })
    }

    /// Starts another segment. A pending record continues there if the segment is the next in sequence.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
    }

    /// Returns the start of the record at which recovery would stop, if the target was found.
    pub fn reached(&self) -> Option<Lsn> {
        self.reached
    }

    /// Returns the start of the last record before the target that ends or prepares a transaction.
    ///
    /// With a time target, PostgreSQL replays everything before the first later commit. That includes changes that no
    /// rollback undoes, such as the removal of a database's files. Using this position as the target avoids that.
    pub fn last_before(&self) -> Option<Lsn> {
        self.last_before
    }

    /// Whether the result is certain. `false` if some record could not be compared with the target.
    pub fn is_sure(&self) -> bool {
        self.is_sure
    }

    /// When the latest transaction in the scanned WAL ended.
    pub fn newest(&self) -> Option<Timestamp> {
        Timestamp::from_microsecond(self.newest_end_micros?).ok()
    }

    /// Scans one page. Returns `false` if the rest of the segment is not needed.
    fn scan_page(&mut self, page: &[u8], position: u64) -> bool {
        let mut records = std::mem::take(&mut self.records);
        let has_more = records.parse_page(page, position, capture_len, |record| self.scan_record(record));
        self.records = records;
        has_more && self.reached.is_none()
    }

    /// Compares one record with the target, and updates the results of the scan.
    fn scan_record(&mut self, record: &Record) {
        let position = Lsn(record.at);
        if self.reached.is_some() || position < self.from {
            return;
        }
        if let SearchTarget::Lsn(lsn) = self.target {
            self.reached = (position >= lsn).then_some(position);
            return;
        }
        let Some(kind) = record.kind().filter(|kind| capture_len(*kind) > 0) else {
            return;
        };
        if kind == PREPARE {
            if record
                .time_at(PREPARE_TIME_OFFSET)
                .is_some_and(|time| !self.target.is_passed_at(time))
            {
                self.last_before = Some(position);
            }
            return;
        }
        let Some(time) = record.time_at(0) else {
            self.is_sure = false;
            return;
        };
        if is_transaction_end(kind) {
            self.newest_end_micros = self.newest_end_micros.max(Some(time));
        }
        match self.target.is_reached_by(kind, time, record) {
            Some(true) => self.reached = Some(position),
            Some(false) if is_transaction_end(kind) => self.last_before = Some(position),
            Some(false) => {}
            None => self.is_sure = false,
        }
    }
}

/// Returns how many bytes of a record of this kind are needed; 0 if the scan ignores the record.
fn capture_len(kind: RecordKind) -> usize {
    if is_transaction_end(kind) || kind == RESTORE_POINT || kind == PREPARE {
        CAPTURE_LEN
    } else {
        0
    }
}

impl SearchTarget {
    /// Whether the target is a time and an event at `time` (in microseconds) is beyond it, so that the event is not
    /// replayed.
    fn is_passed_at(&self, time: i64) -> bool {
        matches!(*self, Self::Time { at, inclusive } if time > at || (time == at && !inclusive))
    }

    /// Whether recovery stops at `record`, whose time is `at`. Returns `None` if that cannot be determined.
    fn is_reached_by(&self, kind: RecordKind, at: i64, record: &Record) -> Option<bool> {
        Some(match self {
            Self::Time { .. } if is_transaction_end(kind) => self.is_passed_at(at),
            // The ID of a prepared transaction is not decoded, so it cannot be compared.
            Self::Xid(_) if is_transaction_end(kind) && PREPARED_ENDS.contains(&(kind.info & 0x70)) => {
                return None;
            }
            Self::Xid(xid) if is_transaction_end(kind) => record.xid()? == *xid,
            Self::Name(name) if kind == RESTORE_POINT => {
                // The name follows an 8-byte time.
                let text = record.data()?.get(8..)?;
                let end = text.iter().position(|byte| *byte == 0)?;
                &text[..end] == name.as_bytes()
            }
            _ => false,
        })
    }
}

fn is_transaction_end(kind: RecordKind) -> bool {
    kind.manager == TRANSACTIONS && TRANSACTION_ENDS.contains(&(kind.info & 0x70))
}

/// Writes never fail. Data that is not WAL yields no results.
impl Write for TargetScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut pages = std::mem::take(&mut self.pages);
        pages.feed(bytes, |page, position| self.scan_page(page, position));
        self.pages = pages;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        segment::SegmentSize,
        wal::records::{
            EPOCH_2000,
            test_wal::{PAGE, START, pages, record},
        },
    };
    use holdfast_job::wal::TimelineId;
    use proptest::prelude::*;

    const COMMIT: u8 = 0x00;
    const PREPARE: u8 = 0x10;
    const ABORT: u8 = 0x20;
    const COMMIT_PREPARED: u8 = 0x30;
    /// Flag: the record has more data after the time.
    const HAS_INFO: u8 = 0x80;
    const SIZE: SegmentSize = SegmentSize::MIN;
    const TARGET_TIME: i64 = 1_797_000_000_123_456;

    fn segment(index: usize) -> Segment {
        let number = START / u64::from(SIZE.bytes()) + index as u64;
        Segment::new(TimelineId::FIRST, number, SIZE).unwrap()
    }

    fn transaction_record(kind: u8, at: i64, xid: u32) -> Vec<u8> {
        let mut record = record(TRANSACTIONS, kind, &(at - EPOCH_2000).to_le_bytes());
        record[4..8].copy_from_slice(&xid.to_le_bytes());
        record
    }

    fn restore_point(name: &str) -> Vec<u8> {
        let mut data = (TARGET_TIME - EPOCH_2000).to_le_bytes().to_vec();
        data.extend(name.as_bytes());
        data.resize(8 + 64, 0);
        record(RESTORE_POINT.manager, RESTORE_POINT.info, &data)
    }

    fn time(at: i64) -> RecoveryTarget {
        RecoveryTarget::Time(Timestamp::from_microsecond(at).unwrap())
    }

    /// Builds WAL from `records`, with a segment header on the first page.
    fn wal(records: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = pages(records).concat();
        fill_segment_header(&mut bytes);
        bytes
    }

    /// Fills in the segment header's timeline and sizes.
    fn fill_segment_header(bytes: &mut [u8]) {
        bytes[4..8].copy_from_slice(&1_u32.to_le_bytes());
        bytes[32..36].copy_from_slice(&SIZE.bytes().to_le_bytes());
        bytes[36..40].copy_from_slice(&(PAGE as u32).to_le_bytes());
    }

    fn scan(target: &RecoveryTarget, inclusive: bool, bytes: &[u8], write_len: usize) -> TargetScan {
        let mut scan = TargetScan::new(target, inclusive, Lsn::ZERO, segment(0)).unwrap();
        bytes
            .chunks(write_len)
            .for_each(|write_len| scan.write_all(write_len).unwrap());
        scan
    }

    fn reaches(target: &RecoveryTarget, records: &[Vec<u8>]) -> bool {
        scan(target, true, &wal(records), 1000).reached().is_some()
    }

    #[test]
    fn a_time_is_reached_at_the_end_of_a_later_transaction() {
        // Records that do not end a transaction.
        let others = [
            record(10, COMMIT, b"heap"),
            transaction_record(PREPARE, TARGET_TIME + 1, 7),
            restore_point("x"),
            record(0, 0x40, b""),
        ];
        assert!(!reaches(&time(TARGET_TIME), &others));
        for kind in [COMMIT, ABORT, COMMIT_PREPARED, 0x40, COMMIT | HAS_INFO] {
            let with = |at| [&others[..3], &[transaction_record(kind, at, 7)]].concat();
            assert!(reaches(&time(TARGET_TIME), &with(TARGET_TIME + 1)), "{kind:x}");
            assert!(!reaches(&time(TARGET_TIME), &with(TARGET_TIME)), "{kind:x}");
            let exclusive = scan(&time(TARGET_TIME), false, &wal(&with(TARGET_TIME)), 1000);
            assert!(exclusive.reached().is_some() && exclusive.is_sure());
            assert_eq!(exclusive.newest().unwrap().as_microsecond(), TARGET_TIME);
        }
    }

    #[test]
    fn a_time_becomes_the_position_of_the_last_transaction_before_it() {
        let prepare = |at: i64| {
            record(
                TRANSACTIONS,
                PREPARE,
                &[&[0; 16][..], &(at - EPOCH_2000).to_le_bytes()].concat(),
            )
        };
        let (commit, drop_database) = (
            |at| transaction_record(COMMIT, at, 7),
            || record(4, 0x20, b"shop"),
        );
        // The records, and the index of the record that `last_before` must return.
        for (records, last) in [
            (
                vec![
                    commit(TARGET_TIME - 1),
                    commit(TARGET_TIME),
                    drop_database(),
                    commit(TARGET_TIME + 1),
                ],
                Some(1),
            ),
            (vec![commit(TARGET_TIME), drop_database()], Some(0)),
            (
                vec![drop_database(), commit(TARGET_TIME + 1), commit(TARGET_TIME)],
                None,
            ),
            (
                vec![
                    commit(TARGET_TIME),
                    prepare(TARGET_TIME),
                    prepare(TARGET_TIME + 1),
                    commit(TARGET_TIME + 1),
                ],
                Some(1),
            ),
        ] {
            let position = |index: usize| {
                let before = records[..index]
                    .iter()
                    .map(|record| record.len().next_multiple_of(8) as u64);
                Lsn(START + 40 + before.sum::<u64>())
            };
            assert_eq!(
                scan(&time(TARGET_TIME), true, &wal(&records), 1000).last_before(),
                last.map(position)
            );
        }
    }

    #[test]
    fn transactions_and_restore_points_are_found_by_id_and_name() {
        let xid = |xid| RecoveryTarget::Xid(xid);
        let records = [
            transaction_record(COMMIT, TARGET_TIME, 700),
            transaction_record(ABORT, TARGET_TIME, 701),
            restore_point("before the change"),
        ];
        for found in [xid(700), xid(701), xid((5 << 32) + 700)] {
            assert!(reaches(&found, &records), "{found:?}");
        }
        assert!(!reaches(&xid(702), &records));
        assert!(reaches(
            &RecoveryTarget::Name("before the change".into()),
            &records
        ));
        assert!(!reaches(&RecoveryTarget::Name("before".into()), &records));
        // This record stores its transaction ID elsewhere.
        let prepared = scan(
            &xid(702),
            true,
            &wal(&[transaction_record(COMMIT_PREPARED, TARGET_TIME, 0)]),
            1000,
        );
        assert!(prepared.reached().is_none() && !prepared.is_sure());
        for target in [RecoveryTarget::Latest, RecoveryTarget::Immediate] {
            assert!(TargetScan::new(&target, true, Lsn::ZERO, segment(0)).is_none());
        }
    }

    #[test]
    fn a_position_is_reached_by_the_first_record_at_or_after_it() {
        let first = START + 40;
        let second = first + restore_point("x").len().next_multiple_of(8) as u64;
        let all = wal(&[restore_point("x"), restore_point("x")]);
        for (wanted, reached) in [
            (START - 1, Some(Lsn(first))),
            (first, Some(Lsn(first))),
            (first + 1, Some(Lsn(second))),
            (second, Some(Lsn(second))),
            (second + 1, None),
        ] {
            let scan = scan(&RecoveryTarget::Lsn(Lsn(wanted)), true, &all, 1000);
            assert_eq!(scan.reached(), reached, "{wanted}");
        }
    }

    #[test]
    fn records_before_the_replay_start_are_ignored() {
        let all = wal(&[restore_point("nightly"), restore_point("nightly")]);
        let target = RecoveryTarget::Name("nightly".into());
        let second = Lsn(START + 40 + restore_point("nightly").len().next_multiple_of(8) as u64);
        for (from, reached) in [
            (Lsn::ZERO, Some(Lsn(START + 40))),
            (second, Some(second)),
            (Lsn(second.0 + 8), None),
        ] {
            let mut scan = TargetScan::new(&target, true, from, segment(0)).unwrap();
            scan.write_all(&all).unwrap();
            assert_eq!(scan.reached(), reached);
        }
    }

    #[test]
    fn a_record_may_begin_in_one_segment_and_end_in_the_next() {
        let size = SIZE.bytes() as usize;
        // The commit starts eight bytes before the end of the segment. Page headers have 24 bytes, and the first
        // has 40.
        let filled = size / PAGE * (PAGE - 24) - 16 - 8;
        let mut all = wal(&[
            record(10, 0, &vec![1; filled - 24 - 5]),
            transaction_record(COMMIT, TARGET_TIME + 1, 7),
        ]);
        // A segment's first page has the longer header.
        all.truncate(size + PAGE);
        let moved = all[size + 24..size + PAGE - 16].to_vec();
        all[size + 40..].copy_from_slice(&moved);
        // Set the flag for a long header.
        all[size + 2] |= 2;
        fill_segment_header(&mut all[size..]);
        let mut scan = scan(&time(TARGET_TIME), true, &all[..size], size);
        assert!(scan.reached().is_none() && scan.newest().is_none());
        scan.begin(segment(1));
        scan.write_all(&all[size..]).unwrap();
        let begins = START + size as u64 - 8;
        assert_eq!(scan.reached(), Some(Lsn(begins)));
    }

    #[test]
    fn nothing_is_found_in_an_invalid_or_wrong_segment() {
        let valid = wal(&[transaction_record(COMMIT, TARGET_TIME + 1, 7)]);
        let mut long_pages = valid.clone();
        long_pages[36..40].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(
            scan(&time(TARGET_TIME), true, &long_pages, 100)
                .reached()
                .is_none()
        );
        assert!(scan(&time(TARGET_TIME), true, &[0; 100], 7).reached().is_none());
        let mut other = TargetScan::new(&time(TARGET_TIME), true, Lsn::ZERO, segment(1)).unwrap();
        other.write_all(&valid).unwrap();
        assert!(other.reached().is_none());
    }

    proptest! {
        #[test]
        fn target_is_found_for_any_write_size(
            lens in proptest::collection::vec(0..9000_usize, 1..20), piece in 1..20_000_usize, at in 0..19_usize,
        ) {
            let mut records: Vec<Vec<u8>> = lens.iter().map(|len| record(10, 0, &vec![7; *len])).collect();
            records.insert(at.min(lens.len()), transaction_record(COMMIT, TARGET_TIME, 7));
            let found = |target| scan(&target, true, &wal(&records), piece).reached().is_some();
            prop_assert!(found(time(TARGET_TIME - 1)) && !found(time(TARGET_TIME)) && found(RecoveryTarget::Xid(7)));
        }

        #[test]
        fn any_bytes_are_scanned_without_panic(any: Vec<u8>, at in 0..9000_usize, piece in 1..9000_usize) {
            let mut all = wal(&[transaction_record(COMMIT, TARGET_TIME, 7), record(10, 0, &[1; 9000])]);
            let end = (at + any.len()).min(all.len());
            all[at..end].copy_from_slice(&any[..end - at]);
            for target in [time(TARGET_TIME), RecoveryTarget::Name("x".into())] {
                let _ = scan(&target, true, &all, piece).newest();
                let _ = scan(&target, true, &any, piece).newest();
            }
        }
    }
}
