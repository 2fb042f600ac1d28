//! Detects corruption that would end WAL replay although more WAL follows.
//!
//! Each WAL record points to its predecessor, so the records form a *chain*. PostgreSQL stops replaying at the first
//! record that has a wrong checksum or does not continue the chain. The true end of the WAL looks the same, so the end
//! of the chain counts as corruption only if an intact record follows it.
//!
//! One case needs stronger evidence. After a power cut, the segment that was being written can contain an unwritten
//! range followed by intact records. When all WAL is replayed, a later record in the same
//! segment therefore proves corruption only if it ends a transaction.

use crate::{
    segment::Segment,
    wal::records::{Record, SWITCH, begins_with_record, may_end_transaction, previous, timeline_of},
};
use holdfast_job::wal::Lsn;

/// A point of corruption that replay cannot pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalBreak {
    /// The start of the last replayable record, or the start of replay if there is none.
    pub last: Lsn,
    /// The segment in which replay fails.
    pub segment: Segment,
}

/// The WAL positions that a record occupies.
#[derive(Debug, Clone, Copy)]
struct RecordSpan {
    start: u64,
    end: u64,
}

/// A copy of a WAL page, with the WAL position of its first byte.
#[derive(Debug, Default)]
struct SavedPage {
    bytes: Vec<u8>,
    position: u64,
}

/// Follows the chain of records as PostgreSQL does during replay.
#[derive(Debug, Default)]
pub(crate) struct WalCheck {
    /// The position at which replay starts.
    replay_start: u64,
    /// Records that start after this position are not needed. `None` means that all are needed.
    needed_until: Option<Lsn>,
    /// The segment that is being checked.
    segment: Option<Segment>,
    /// The last replayable record.
    last_record: Option<RecordSpan>,
    /// The timeline of the last replayable page.
    timeline: u32,
    /// Whether a WAL switch record has ended the current segment.
    is_switched: bool,
    /// The segment in which the chain ended, or `None` while it continues.
    chain_ended_in: Option<Segment>,
    /// Whether an intact record was found after the end of the chain.
    has_later_wal: bool,
    /// The previous page, which is searched too, because a wrong record length becomes apparent only on the next page.
    previous_page: SavedPage,
}

impl WalCheck {
    pub(crate) fn new(replay_start: u64, needed_until: Option<Lsn>) -> Self {
        Self {
            replay_start,
            needed_until,
            ..Self::default()
        }
    }

    /// Prepares for the pages of the next segment.
    pub(crate) fn start_segment(&mut self, segment: Segment) {
        self.segment = Some(segment);
        self.is_switched = false;
    }

    /// Returns the point of corruption, if the WAL checked so far has one.
    pub(crate) fn wal_break(&self) -> Option<WalBreak> {
        if !self.has_later_wal {
            return None;
        }
        Some(WalBreak {
            last: Lsn(self.last_record_start()),
            segment: self.chain_ended_in?,
        })
    }

    /// The end of the last replayable record.
    pub(crate) fn replayable_end(&self) -> Option<Lsn> {
        self.last_record.map(|last| Lsn(last.end))
    }

    /// Whether `record`, which was checked last, must be replayed to reach the target.
    pub(crate) fn needs(&self, record: &Record) -> bool {
        self.last_record.is_some_and(|last| last.start == record.at)
    }

    pub(crate) fn has_chain_ended(&self) -> bool {
        self.chain_ended_in.is_some()
    }

    fn last_record_start(&self) -> u64 {
        self.last_record.map_or(self.replay_start, |last| last.start)
    }

    /// Whether the rest of the segment cannot change the result.
    fn is_done(&self) -> bool {
        let has_all_needed = self
            .last_record
            .zip(self.needed_until)
            .is_some_and(|(last, needed_until)| last.end > needed_until.0);
        has_all_needed || self.is_switched || self.has_later_wal
    }

    /// Records that the chain ends in the current segment, unless it has already ended.
    fn end_chain(&mut self) {
        self.chain_ended_in = self.chain_ended_in.or(self.segment);
    }

    /// Extends the chain with `record`, or ends the chain if the record cannot be replayed. Call this for each record
    /// that ends in a page, before [`Self::check_page`].
    pub(crate) fn check_record(&mut self, record: &Record) {
        if record.at < self.replay_start || self.chain_ended_in.is_some() || self.is_done() {
            return;
        }
        // A record must point to the last replayable record. The first one must point to a position before the start of
        // replay.
        let continues_chain = match self.last_record {
            Some(last) => record.previous() == Some(last.start),
            None => record.previous() < Some(self.replay_start),
        };
        if continues_chain && record.is_intact() {
            self.last_record = Some(RecordSpan {
                start: record.at,
                end: record.end,
            });
            self.is_switched = record.kind() == Some(SWITCH);
        } else {
            self.end_chain();
        }
    }

    /// Checks a page's header and, once the chain has ended, searches the page for later records. `is_full` tells
    /// whether records fill the page. Returns `false` if the rest of the segment is not needed.
    pub(crate) fn check_page(&mut self, page: &[u8], position: u64, is_full: bool) -> bool {
        if self.is_done() {
            return false;
        }
        let timeline = timeline_of(page, position);
        let segment_timeline = self.segment.map_or(0, |segment| segment.timeline().get());
        // The timeline of the pages may never decrease, nor exceed that of the segment.
        match timeline.filter(|timeline| (self.timeline..=segment_timeline).contains(timeline)) {
            Some(timeline) if self.chain_ended_in.is_none() => self.timeline = timeline,
            _ => self.end_chain(),
        }
        if !is_full {
            self.end_chain();
        }
        if self.chain_ended_in.is_none() {
            page.clone_into(&mut self.previous_page.bytes);
            self.previous_page.position = position;
            return true;
        }
        // The chain has ended, so look for intact records after it. Pages of an older timeline do not count: a
        // promotion recycles that timeline's segments, possibly for the same positions.
        let is_leftover = timeline.is_some_and(|timeline| timeline < self.timeline);
        let saved = std::mem::take(&mut self.previous_page);
        self.has_later_wal = self.has_later_record(&saved.bytes, saved.position)
            || (!is_leftover && self.has_later_record(page, position));
        !self.has_later_wal
    }

    /// Whether `page` has an intact record after the last replayable one. Leftovers in a recycled segment point to
    /// older predecessors.
    fn has_later_record(&self, page: &[u8], position: u64) -> bool {
        let last_start = self.last_record_start();
        // The end of the chain may be the result of a power cut; see the module documentation.
        let requires_transaction_end = self.needed_until.is_none() && self.chain_ended_in == self.segment;
        // Record boundaries are unknown here, so try every aligned offset.
        (0..page.len()).step_by(8).any(|offset| {
            let candidate = &page[offset..];
            let valid_predecessors = last_start..position.saturating_add(offset as u64);
            match previous(candidate) {
                Some(predecessor) if valid_predecessors.contains(&predecessor) => {
                    if requires_transaction_end {
                        may_end_transaction(candidate)
                    } else {
                        begins_with_record(candidate)
                    }
                }
                _ => false,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        SegmentSize, TimelineId, WalSurvey,
        wal::records::test_wal::{PAGE, START, pages, record},
    };
    use std::io::Write as _;

    /// The data length and offset of each record. The third record's header spans two pages.
    const RECORDS: [(usize, usize); 8] = [
        (6, 40),
        (8083, 72),
        (6, 8184),
        (16_355, 8240),
        (6, 24_672),
        (6, 24_704),
        (6, 24_736),
        (6, 24_768),
    ];

    fn offset(index: usize) -> usize {
        RECORDS[index].1
    }

    fn lsn(index: usize) -> Lsn {
        Lsn(START + offset(index) as u64)
    }

    /// Sets a record's predecessor and updates its checksum.
    fn seal(record: &mut [u8], previous: Lsn) {
        record[8..16].copy_from_slice(&previous.0.to_le_bytes());
        let crc = crc32c::crc32c(&[&record[24..], &record[..20]].concat());
        record[20..24].copy_from_slice(&crc.to_le_bytes());
    }

    /// Builds five pages of timeline 2, the last of them empty.
    fn wal() -> Vec<u8> {
        let mut records = RECORDS.map(|(len, _)| record(1, 0, &vec![7; len]));
        for (index, record) in records.iter_mut().enumerate() {
            seal(record, index.checked_sub(1).map_or(Lsn(8), lsn));
        }
        let mut wal = pages(&records).concat();
        wal.chunks_mut(PAGE).for_each(|page| page[4] = 2);
        wal[32..36].copy_from_slice(&SegmentSize::MIN.bytes().to_le_bytes());
        wal[36..40].copy_from_slice(&(PAGE as u32).to_le_bytes());
        wal.resize(5 * PAGE, 0);
        wal
    }

    #[test]
    fn unreadable_record_is_damage_if_needed_and_more_wal_follows() {
        type Change = fn(&mut [u8]);
        #[rustfmt::skip]
        // The case, the damage, the index of the target record, and the index of the last replayable record if a break
        // is expected.
        let cases: [(&str, Change, Option<usize>, Option<usize>); 14] = [
            ("intact", |_| {}, None, None),
            ("a bit of data", |wal| wal[offset(3) + 9000] ^= 1, None, Some(2)),
            ("a bit of a split header", |wal| wal[offset(2) + 4] ^= 1, None, Some(1)),
            ("a page of zeros", |wal| wal[2 * PAGE..3 * PAGE].fill(0), None, Some(2)),
            ("the last page's header", |wal| wal[3 * PAGE] = 0, None, Some(2)),
            ("no length", |wal| wal[offset(5)] = 0, None, Some(4)),
            ("a length beyond the page", |wal| wal[offset(5) + 2] = 1, None, Some(4)),
            ("another server's WAL", |wal| seal(&mut wal[offset(5)..offset(6)], Lsn(START)), None, Some(4)),
            ("at the target", |wal| wal[offset(5) + 30] ^= 1, Some(5), Some(4)),
            ("after the target", |wal| wal[offset(5) + 30] ^= 1, Some(4), None),
            ("a hole followed by no commit", |wal| { wal[offset(6)] = 0; wal[offset(7) + 17] = 10; seal(&mut wal[offset(7)..offset(7) + 32], lsn(6)) }, None, None),
            ("a torn end", |wal| wal[offset(3) + 9000..].fill(0), None, None),
            ("leftovers of an old segment", |wal| seal(&mut wal[offset(7)..offset(7) + 32], Lsn(8)), None, None),
            ("leftovers of an old timeline", |wal| { wal[offset(3)..3 * PAGE].fill(0); wal[3 * PAGE + 4] = 1 }, None, None),
        ];
        for (case, change, until, last) in cases {
            let mut wal = wal();
            change(&mut wal);
            let mut survey = WalSurvey::replayed_from(lsn(0)).checking(until.map(lsn));
            survey.begin(SegmentSize::MIN.segment_at(TimelineId::new(2).unwrap(), lsn(0)));
            survey.write_all(&wal).unwrap();
            assert_eq!(
                survey.wal_break().map(|found| found.last),
                last.map(lsn),
                "{case}"
            );
        }
    }
}
