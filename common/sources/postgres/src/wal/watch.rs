//! Follows the WAL of a running server up to its last byte, and finds the changes that replay cannot reproduce: new
//! unlogged relations, and a start with `wal_level = minimal`.

use super::{
    minimal_wal::{self, is_change_to_minimal},
    pages::Pages,
    records::{PARAMETER_CHANGE, Record, RecordKind, Records, version_of},
    unlogged::UnloggedFiles,
};
use crate::segment::Segment;
use std::collections::BTreeSet;

/// Receives consecutive segments.
#[derive(Debug, Default)]
pub struct WalWatch {
    pages: Pages,
    records: Records,
    /// Is created by the first page, which shows the server's version.
    unlogged: Option<UnloggedFiles>,
    is_minimal: bool,
}

impl WalWatch {
    /// Starts a segment, which may have been added before.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
        self.is_minimal = false;
    }

    /// Adds the next bytes of the segment.
    pub fn add(&mut self, bytes: &[u8]) {
        self.pages.feed(bytes, |page, position| {
            let Some(version) = version_of(page) else {
                return false;
            };
            let unlogged = self.unlogged.get_or_insert_with(|| UnloggedFiles::new(version));
            self.records.parse_page(page, position, capture_len, |record| {
                unlogged.add(record);
                self.is_minimal |= is_change_to_minimal(record);
            })
        });
    }

    /// Whether `wal_level` has become minimal in the current segment.
    pub fn becomes_minimal(&self) -> bool {
        let mut is_minimal = self.is_minimal;
        self.visit_unfinished_page(|record| is_minimal |= is_change_to_minimal(record));
        is_minimal
    }

    /// The OIDs of the databases in which the WAL has created an unlogged relation that still exists.
    pub fn unlogged_databases(&self) -> BTreeSet<u32> {
        let new = || version_of(self.pages.unfinished().0).map(UnloggedFiles::new);
        let Some(mut unlogged) = self.unlogged.clone().or_else(new) else {
            return BTreeSet::new();
        };
        self.visit_unfinished_page(|record| {
            unlogged.add(record);
        });
        unlogged.databases()
    }

    fn visit_unfinished_page(&self, on_record: impl FnMut(&Record)) {
        let (page, position) = self.pages.unfinished();
        self.records
            .clone()
            .parse_page(page, position, capture_len, on_record);
    }
}

fn capture_len(kind: RecordKind) -> usize {
    match kind {
        PARAMETER_CHANGE => minimal_wal::CAPTURE_LEN,
        _ => UnloggedFiles::capture_len(kind),
    }
}
