//! Identifies one WAL record, and finds it again.

use crate::wal::body::{COMMIT, COMMIT_PREPARED, OPERATION_MASK};
use crate::{
    segment::Segment,
    wal::{
        pages::Pages,
        records::{Record, Records, TRANSACTIONS, u32_at},
    },
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::{Lsn, Mark};
use std::io::{self, Write};

/// Number of bytes that are kept of each record. They include the time of a commit.
const CAPTURED_LEN: usize = 64;

pub(super) fn mark_of(record: &Record) -> Mark {
    Mark {
        lsn: Lsn(record.at),
        check: u32_at(record.captured(), 20).unwrap_or(0) as u16,
    }
}

/// Searches consecutive segments for a marked record. Their bytes are passed in through `Write`.
#[derive(Debug)]
pub struct MarkScan {
    mark: Mark,
    pages: Pages,
    records: Records,
    is_found: Option<bool>,
    commits_prepared: bool,
    committed_at: Option<UnixMillis>,
}

impl MarkScan {
    /// Creates a search for this record.
    pub fn new(mark: Mark) -> Self {
        Self {
            mark,
            pages: Pages::default(),
            records: Records::with_checksums(),
            is_found: None,
            commits_prepared: false,
            committed_at: None,
        }
    }

    /// Starts the next segment.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
    }

    /// Whether the record is in the WAL; `None` until the scan has passed its position.
    pub fn is_found(&self) -> Option<bool> {
        self.is_found
    }

    /// Whether the record commits a prepared transaction, which therefore remains prepared if replay stops before it.
    pub fn commits_prepared(&self) -> bool {
        self.commits_prepared
    }

    /// The time in the record, if it is a commit.
    pub fn committed_at(&self) -> Option<UnixMillis> {
        self.committed_at
    }
}

/// Writes never fail.
impl Write for MarkScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pages.feed(bytes, |page, position| {
            let compare = |record: &Record| {
                if self.is_found.is_none() && record.at >= self.mark.lsn.0 {
                    self.is_found = Some(record.is_intact() && mark_of(record) == self.mark);
                    let kind = record.kind().filter(|kind| kind.manager == TRANSACTIONS);
                    let operation = kind.map(|kind| kind.info & OPERATION_MASK);
                    self.commits_prepared = operation == Some(COMMIT_PREPARED);
                    if let Some(COMMIT | COMMIT_PREPARED) = operation {
                        self.committed_at = record
                            .time_at(0)
                            .and_then(|micros| (micros / 1000).try_into().ok());
                    }
                }
            };
            self.records.parse_page(page, position, |_| CAPTURED_LEN, compare) && self.is_found.is_none()
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
