//! Where in the WAL a recovery ends that has a time, a transaction, a name or a position as its target.
//!
//! A server finds out while it replays, and fails at the end when it has met nothing of the kind: a time counts as reached only
//! at a transaction that ended later, and a position only at a record that begins there or behind it. So whoever recovers looks first, and knows which WAL is needed. Source: the
//! documentation, "Recovery Target", and what servers do with these targets (`tests/real_server`).

use crate::{
    lsn::Lsn,
    replay::recovery::RecoveryTarget,
    segment::Segment,
    wal::{
        pages::Pages,
        records::{Record, RecordKind, Records, TRANSACTIONS},
    },
};
use jiff::Timestamp;
use std::io::{self, Write};

/// Records that end a transaction: commit and abort, and those of a prepared one. The highest bit means something else.
const ENDS: [u8; 4] = [0x00, 0x20, 0x30, 0x40];
/// The records of a prepared one have its number in a place that varies.
const PREPARED_ENDS: [u8; 2] = [0x30, 0x40];
/// The record of a restore point.
const RESTORE_POINT: RecordKind = RecordKind {
    manager: 0,
    info: 0x70,
};
/// Bytes of such records that are kept: the header, what stands before the data, a time, and a name of 64 bytes.
const KEPT: usize = 128;
/// The record that prepares a transaction, and where its data has the time.
const PREPARE: RecordKind = RecordKind {
    manager: TRANSACTIONS,
    info: 0x10,
};
const PREPARED_AT: usize = 16;

#[derive(Debug, Clone)]
enum Wanted {
    /// A transaction that ended after that, or then too.
    Time {
        at: i64,
        inclusive: bool,
    },
    Xid(u32),
    Name(String),
    /// Any record that begins there or behind it.
    Lsn(Lsn),
}

/// Looks through segments, one after the other, each of which is written to it.
#[derive(Debug)]
pub struct TargetScan {
    wanted: Wanted,
    /// Records that begin before are not replayed.
    from: Lsn,
    records: Records,
    pages: Pages,
    last_before: Option<Lsn>,
    reached: Option<Lsn>,
    is_sure: bool,
    newest: Option<i64>,
}

impl TargetScan {
    /// For a target, in what is replayed from a position on, beginning with that segment; none for a target that is not looked for in
    /// records.
    #[must_use]
    pub fn new(target: &RecoveryTarget, inclusive: bool, from: Lsn, segment: Segment) -> Option<Self> {
        let wanted = match target {
            RecoveryTarget::Time(time) => Wanted::Time {
                at: time.as_microsecond(),
                inclusive,
            },
            // Servers use the lower half.
            RecoveryTarget::Xid(xid) => Wanted::Xid(*xid as u32),
            RecoveryTarget::Name(name) => Wanted::Name(name.clone()),
            RecoveryTarget::Lsn(lsn) => Wanted::Lsn(*lsn),
            RecoveryTarget::Latest | RecoveryTarget::Immediate => return None,
        };
        Some(Self {
            wanted,
            from,
            records: Records::default(),
            pages: Pages::of(segment),
            last_before: None,
            reached: None,
            is_sure: true,
            newest: None,
        })
    }

    /// Goes on with another segment. A record goes on there if it is the next one.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::of(segment);
    }

    /// Where the record begins at which a server that has all this ends its recovery.
    #[must_use]
    pub fn reached(&self) -> Option<Lsn> {
        self.reached
    }

    /// Where the last record before the target begins that ends or prepares a transaction.
    ///
    /// A server that is given a time replays all that precedes the first later commit, including what no rollback undoes, such as
    /// the removal of a database's files. A server that is given this position does not.
    #[must_use]
    pub fn last_before(&self) -> Option<Lsn> {
        self.last_before
    }

    /// Whether nothing was met of which it cannot be told.
    #[must_use]
    pub fn is_sure(&self) -> bool {
        self.is_sure
    }

    /// When the last transaction ended.
    #[must_use]
    pub fn newest(&self) -> Option<Timestamp> {
        Timestamp::from_microsecond(self.newest?).ok()
    }

    /// False when nothing more of the segment is needed.
    fn page(&mut self, page: &[u8], position: u64) -> bool {
        let mut records = std::mem::take(&mut self.records);
        let goes_on = records.page(page, position, kept, |record| self.record(record));
        self.records = records;
        goes_on && self.reached.is_none()
    }

    fn record(&mut self, record: &Record) {
        let here = Lsn(record.at);
        if self.reached.is_some() || here < self.from {
            return;
        }
        if let Wanted::Lsn(lsn) = self.wanted {
            self.reached = (here >= lsn).then_some(here);
            return;
        }
        let Some(kind) = record.kind().filter(|kind| kept(*kind) > 0) else {
            return;
        };
        if kind == PREPARE {
            if record
                .time_at(PREPARED_AT)
                .is_some_and(|at| !self.wanted.is_before(at))
            {
                self.last_before = Some(here);
            }
            return;
        }
        let Some(at) = record.time_at(0) else {
            self.is_sure = false;
            return;
        };
        if is_end(kind) {
            self.newest = self.newest.max(Some(at));
        }
        match self.wanted.is_met(kind, at, record) {
            Some(true) => self.reached = Some(here),
            Some(false) if is_end(kind) => self.last_before = Some(here),
            Some(false) => {}
            None => self.is_sure = false,
        }
    }
}

fn kept(kind: RecordKind) -> usize {
    if is_end(kind) || kind == RESTORE_POINT || kind == PREPARE {
        KEPT
    } else {
        0
    }
}

impl Wanted {
    /// Whether the target is a time that excludes what happened at `time`.
    fn is_before(&self, time: i64) -> bool {
        matches!(*self, Self::Time { at, inclusive } if time > at || (time == at && !inclusive))
    }

    /// Whether recovery ends at a record that has that time; none where it cannot be told.
    fn is_met(&self, kind: RecordKind, at: i64, record: &Record) -> Option<bool> {
        Some(match self {
            Self::Time { .. } if is_end(kind) => self.is_before(at),
            Self::Xid(_) if is_end(kind) && PREPARED_ENDS.contains(&(kind.info & 0x70)) => return None,
            Self::Xid(xid) if is_end(kind) => record.xid()? == *xid,
            Self::Name(name) if kind == RESTORE_POINT => {
                let text = record.data()?.get(8..)?;
                let end = text.iter().position(|byte| *byte == 0)?;
                &text[..end] == name.as_bytes()
            }
            _ => false,
        })
    }
}

fn is_end(kind: RecordKind) -> bool {
    kind.manager == TRANSACTIONS && ENDS.contains(&(kind.info & 0x70))
}

/// Never fails: in what is no WAL there is nothing to find.
impl Write for TargetScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut pages = std::mem::take(&mut self.pages);
        pages.feed(bytes, |page, position| self.page(page, position));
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
        lsn::TimelineId,
        segment::SegmentSize,
        wal::records::{
            EPOCH_2000,
            made::{PAGE, START, pages, record},
        },
    };
    use proptest::prelude::*;

    const COMMIT: u8 = 0x00;
    const PREPARE: u8 = 0x10;
    const ABORT: u8 = 0x20;
    const COMMIT_PREPARED: u8 = 0x30;
    /// Its record says more than the time.
    const HAS_MORE: u8 = 0x80;
    const SIZE: SegmentSize = SegmentSize::MIN;
    const AT: i64 = 1_797_000_000_123_456;

    fn segment(index: usize) -> Segment {
        let number = START / u64::from(SIZE.bytes()) + index as u64;
        Segment::new(TimelineId::FIRST, number, SIZE).unwrap()
    }

    fn end(kind: u8, at: i64, xid: u32) -> Vec<u8> {
        let mut record = record(TRANSACTIONS, kind, &(at - EPOCH_2000).to_le_bytes());
        record[4..8].copy_from_slice(&xid.to_le_bytes());
        record
    }

    fn point(name: &str) -> Vec<u8> {
        let mut data = (AT - EPOCH_2000).to_le_bytes().to_vec();
        data.extend(name.as_bytes());
        data.resize(8 + 64, 0);
        record(RESTORE_POINT.manager, RESTORE_POINT.info, &data)
    }

    fn time(at: i64) -> RecoveryTarget {
        RecoveryTarget::Time(Timestamp::from_microsecond(at).unwrap())
    }

    /// WAL with these records, its first page with the header of a segment.
    fn wal(records: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = pages(records).concat();
        head(&mut bytes);
        bytes
    }

    /// Says what segments say at their beginning: timeline and sizes.
    fn head(bytes: &mut [u8]) {
        bytes[4..8].copy_from_slice(&1_u32.to_le_bytes());
        bytes[32..36].copy_from_slice(&SIZE.bytes().to_le_bytes());
        bytes[36..40].copy_from_slice(&(PAGE as u32).to_le_bytes());
    }

    fn scan(target: &RecoveryTarget, inclusive: bool, bytes: &[u8], piece: usize) -> TargetScan {
        let mut scan = TargetScan::new(target, inclusive, Lsn::ZERO, segment(0)).unwrap();
        bytes
            .chunks(piece)
            .for_each(|piece| scan.write_all(piece).unwrap());
        scan
    }

    fn reaches(target: &RecoveryTarget, records: &[Vec<u8>]) -> bool {
        scan(target, true, &wal(records), 1000).reached().is_some()
    }

    #[test]
    fn a_time_is_reached_at_the_end_of_a_later_transaction() {
        let others = [
            record(10, COMMIT, b"heap"),
            end(PREPARE, AT + 1, 7),
            point("x"),
            record(0, 0x40, b""),
        ];
        assert!(!reaches(&time(AT), &others));
        for kind in [COMMIT, ABORT, COMMIT_PREPARED, 0x40, COMMIT | HAS_MORE] {
            let with = |at| [&others[..3], &[end(kind, at, 7)]].concat();
            assert!(reaches(&time(AT), &with(AT + 1)), "{kind:x}");
            assert!(!reaches(&time(AT), &with(AT)), "{kind:x}");
            let exclusive = scan(&time(AT), false, &wal(&with(AT)), 1000);
            assert!(exclusive.reached().is_some() && exclusive.is_sure());
            assert_eq!(exclusive.newest().unwrap().as_microsecond(), AT);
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
        let (commit, drop_database) = (|at| end(COMMIT, at, 7), || record(4, 0x20, b"shop"));
        for (records, last) in [
            (
                vec![commit(AT - 1), commit(AT), drop_database(), commit(AT + 1)],
                Some(1),
            ),
            (vec![commit(AT), drop_database()], Some(0)),
            (vec![drop_database(), commit(AT + 1), commit(AT)], None),
            (
                vec![commit(AT), prepare(AT), prepare(AT + 1), commit(AT + 1)],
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
                scan(&time(AT), true, &wal(&records), 1000).last_before(),
                last.map(position)
            );
        }
    }

    #[test]
    fn transactions_and_restore_points_are_found_by_what_they_are_called() {
        let xid = |xid| RecoveryTarget::Xid(xid);
        let records = [
            end(COMMIT, AT, 700),
            end(ABORT, AT, 701),
            point("before the change"),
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
        // Whose end that is stands elsewhere in the record.
        let prepared = scan(&xid(702), true, &wal(&[end(COMMIT_PREPARED, AT, 0)]), 1000);
        assert!(prepared.reached().is_none() && !prepared.is_sure());
        for target in [RecoveryTarget::Latest, RecoveryTarget::Immediate] {
            assert!(TargetScan::new(&target, true, Lsn::ZERO, segment(0)).is_none());
        }
    }

    #[test]
    fn a_position_is_met_by_the_first_record_that_begins_there_or_behind_it() {
        let first = START + 40;
        let second = first + point("x").len().next_multiple_of(8) as u64;
        let all = wal(&[point("x"), point("x")]);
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
    fn what_lies_before_the_beginning_of_the_replay_is_not_met() {
        let all = wal(&[point("nightly"), point("nightly")]);
        let target = RecoveryTarget::Name("nightly".into());
        let second = Lsn(START + 40 + point("nightly").len().next_multiple_of(8) as u64);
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
        // The commit begins eight bytes before the segment's end: pages have headers of 24 bytes, the first one of 40.
        let filled = size / PAGE * (PAGE - 24) - 16 - 8;
        let mut all = wal(&[record(10, 0, &vec![1; filled - 24 - 5]), end(COMMIT, AT + 1, 7)]);
        // A segment's first page has the longer header.
        all.truncate(size + PAGE);
        let moved = all[size + 24..size + PAGE - 16].to_vec();
        all[size + 40..].copy_from_slice(&moved);
        all[size + 2] |= 2;
        head(&mut all[size..]);
        let mut scan = scan(&time(AT), true, &all[..size], size);
        assert!(scan.reached().is_none() && scan.newest().is_none());
        scan.begin(segment(1));
        scan.write_all(&all[size..]).unwrap();
        let begins = START + size as u64 - 8;
        assert_eq!(scan.reached(), Some(Lsn(begins)));
    }

    #[test]
    fn in_what_is_no_such_segment_nothing_is_found() {
        let right = wal(&[end(COMMIT, AT + 1, 7)]);
        let mut long_pages = right.clone();
        long_pages[36..40].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(scan(&time(AT), true, &long_pages, 100).reached().is_none());
        assert!(scan(&time(AT), true, &[0; 100], 7).reached().is_none());
        let mut other = TargetScan::new(&time(AT), true, Lsn::ZERO, segment(1)).unwrap();
        other.write_all(&right).unwrap();
        assert!(other.reached().is_none());
    }

    proptest! {
        #[test]
        fn it_is_found_however_the_wal_is_written(
            lens in proptest::collection::vec(0..9000_usize, 1..20), piece in 1..20_000_usize, at in 0..19_usize,
        ) {
            let mut records: Vec<Vec<u8>> = lens.iter().map(|len| record(10, 0, &vec![7; *len])).collect();
            records.insert(at.min(lens.len()), end(COMMIT, AT, 7));
            let found = |target| scan(&target, true, &wal(&records), piece).reached().is_some();
            prop_assert!(found(time(AT - 1)) && !found(time(AT)) && found(RecoveryTarget::Xid(7)));
        }

        #[test]
        fn any_bytes_are_taken_without_panic(any: Vec<u8>, at in 0..9000_usize, piece in 1..9000_usize) {
            let mut all = wal(&[end(COMMIT, AT, 7), record(10, 0, &[1; 9000])]);
            let end = (at + any.len()).min(all.len());
            all[at..end].copy_from_slice(&any[..end - at]);
            for target in [time(AT), RecoveryTarget::Name("x".into())] {
                let _ = scan(&target, true, &all, piece).newest();
                let _ = scan(&target, true, &any, piece).newest();
            }
        }
    }
}
