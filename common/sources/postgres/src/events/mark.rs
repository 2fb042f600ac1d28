//! Identifies one WAL record, and finds it again.

use super::record::{COMMIT_PREPARED, OPERATION_MASK};
use crate::{
    lsn::Lsn,
    segment::Segment,
    wal::{
        pages::Pages,
        records::{Record, Records, TRANSACTIONS, u32_at},
    },
};
use std::io::{self, Write};

/// The position of a record, and a part of its checksum. The checksum distinguishes it from the record at the same
/// position in another cluster, and reveals a mistyped position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The start of the record.
    pub lsn: Lsn,
    /// The low bits of its CRC.
    pub check: u16,
}

impl Mark {
    pub(super) fn of(record: &Record) -> Self {
        Self {
            lsn: Lsn(record.at),
            check: u32_at(record.captured(), 20).unwrap_or(0) as u16,
        }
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
}

impl MarkScan {
    /// Creates a search for this record.
    #[must_use]
    pub fn new(mark: Mark) -> Self {
        Self {
            mark,
            pages: Pages::default(),
            records: Records::with_checksums(),
            is_found: None,
            commits_prepared: false,
        }
    }

    /// Starts the next segment.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
    }

    /// Whether the record is in the WAL; `None` until the scan has passed its position.
    #[must_use]
    pub fn is_found(&self) -> Option<bool> {
        self.is_found
    }

    /// Whether the record commits a prepared transaction, which therefore remains prepared if replay stops before it.
    #[must_use]
    pub fn commits_prepared(&self) -> bool {
        self.commits_prepared
    }
}

/// Writes never fail.
impl Write for MarkScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pages.feed(bytes, |page, position| {
            let compare = |record: &Record| {
                if self.is_found.is_none() && record.at >= self.mark.lsn.0 {
                    self.is_found = Some(record.is_intact() && Mark::of(record) == self.mark);
                    self.commits_prepared = record.kind().is_some_and(|kind| {
                        kind.manager == TRANSACTIONS && kind.info & OPERATION_MASK == COMMIT_PREPARED
                    });
                }
            };
            self.records.parse_page(page, position, |_| 0, compare) && self.is_found.is_none()
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
