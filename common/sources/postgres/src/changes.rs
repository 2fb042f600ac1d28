//! Finds the pages that changed between two backups, from the WAL between their start positions.
//!
//! A backup starts with a checkpoint, so its files include every change before its start position. Each later change to
//! a relation's main fork has a WAL record, which names the page or else creates or truncates the file. Hint bits are
//! the exception; WAL replay does not restore them either. The other forks are not fully logged, and are not tracked.
//!
//! Every record must have a correct checksum and link to the one before it, from the record at the first position to
//! the record at the second. The scan therefore cannot skip WAL. Anything that it does not understand ends it.
//!
//! Sources: `rmgrlist.h`, `pg_control.h`, `storage_xlog.h` and `dbcommands_xlog.h` of PostgreSQL. The rules follow
//! the server's own WAL summarizer in version 17.

mod pages;
#[cfg(test)]
mod tests;

pub use pages::{ChangedPages, PAGES_PER_MASK, RelationId};

use crate::{
    segment::Segment,
    version::PgVersion,
    wal::{
        body::{Body, FileId, Reader},
        header::{Cluster, WalHeader},
        pages::Pages,
        records::{PARAMETER_CHANGE, Record, RecordKind, Records, SWITCH, TRANSACTIONS},
    },
};
use holdfast_job::wal::Lsn;

/// The number of bytes that are kept of a record. It exceeds the largest possible size of its block references.
const CAPTURE_LEN: usize = 4 << 20;
/// The IDs of resource managers.
const XLOG: u8 = 0;
const STORAGE: u8 = 2;
const DATABASES: u8 = 4;
/// The last resource manager that all supported versions have. Higher IDs belong to extensions, or to online changes of
/// data checksums.
const LOGICAL_MESSAGES: u8 = 21;
/// Record types of [`XLOG`].
const BACKUP_END: u8 = 0x50;
const END_OF_RECOVERY: u8 = 0x90;
const OVERWRITE_CONTINUATION: u8 = 0xd0;
/// Record types of [`STORAGE`].
const CREATE: u8 = 0x10;
const TRUNCATE: u8 = 0x20;
/// The offset of the info byte in a record's header, and its flag for a change to files that no block reference shows.
const INFO_OFFSET: usize = 16;
const CHANGES_FILES: u8 = 1;

/// Why the WAL does not show which pages changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the WAL at {at} {reason}")]
pub struct UnusableWal {
    at: Lsn,
    reason: &'static str,
}

/// Reads the WAL of one timeline. Call [`Self::next_segment`] and [`Self::feed`] in turn, then [`Self::finish`].
#[derive(Debug)]
pub struct ChangeScan {
    cluster: Cluster,
    /// The segment that is being read, or the first one until the scan has begun.
    segment: Segment,
    /// `None` until the scan has begun.
    pages: Option<Pages>,
    records: Records,
    chain: Chain,
}

/// The records that have been read.
#[derive(Debug)]
struct Chain {
    version: PgVersion,
    from: Lsn,
    to: Lsn,
    /// Where the record that ends the earlier backup must end, until it is found.
    backup_end: Option<Lsn>,
    /// The start of the last record.
    last: Option<u64>,
    /// Whether the current segment has no more records.
    is_segment_over: bool,
    /// Set once the scan has reached `to`, or has failed.
    result: Option<Result<(), UnusableWal>>,
    changes: ChangedPages,
}

impl ChangeScan {
    /// Starts a scan from one backup's start position to that of a later one. `first` is the segment that holds `from`.
    ///
    /// `backup_end` is the end position of the earlier backup, if a primary took it. The WAL must then have that
    /// backup's last record there, which shows that it continues the same history.
    pub fn new(cluster: Cluster, first: Segment, from: Lsn, to: Lsn, backup_end: Option<Lsn>) -> Self {
        Self {
            cluster,
            segment: first,
            pages: None,
            records: Records::with_checksums(),
            chain: Chain {
                version: cluster.version,
                from,
                to,
                backup_end,
                last: None,
                is_segment_over: false,
                result: None,
                changes: ChangedPages::default(),
            },
        }
    }

    /// Returns the segment whose bytes must be fed next, or `None` if the scan has ended.
    pub fn next_segment(&mut self) -> Option<Segment> {
        if self.chain.result.is_some() {
            return None;
        }
        if self.pages.is_some() {
            self.segment = self.segment.next().filter(|_| self.chain.is_segment_over)?;
        }
        self.pages = Some(Pages::new(self.segment));
        self.chain.is_segment_over = false;
        Some(self.segment)
    }

    /// Whether the scan needs more bytes of the current segment.
    pub fn needs_bytes(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| !pages.is_over())
    }

    /// Consumes the next bytes of the current segment.
    pub fn feed(&mut self, bytes: &[u8]) {
        let Some(pages) = &mut self.pages else { return };
        let (cluster, segment, records, chain) =
            (self.cluster, self.segment, &mut self.records, &mut self.chain);
        let segment_len = u64::from(segment.size().bytes());
        pages.feed(bytes, |page, position| {
            let check_header = || WalHeader::decode(page)?.check(segment, segment_len, &cluster);
            if position == segment.start().0 && check_header().is_err() {
                return false;
            }
            let end = position.saturating_add(page.len() as u64);
            if end <= chain.from.0 {
                return true;
            }
            let has_more = records.parse_page(page, position, |_| CAPTURE_LEN, |record| chain.add(record));
            chain.is_segment_over |= has_more && !segment.holds(Lsn(end));
            has_more && !chain.is_segment_over && chain.result.is_none()
        });
    }

    /// Returns the pages that changed.
    pub fn finish(self) -> Result<ChangedPages, UnusableWal> {
        let incomplete = UnusableWal {
            at: self.chain.last.map_or(self.chain.from, Lsn),
            reason: "is incomplete",
        };
        self.chain.result.unwrap_or(Err(incomplete))?;
        Ok(self.chain.changes)
    }
}

impl Chain {
    fn add(&mut self, record: &Record) {
        if record.at < self.from.0 || self.is_segment_over || self.result.is_some() {
            return;
        }
        if let Err(reason) = self.try_add(record) {
            let at = Lsn(record.at);
            self.result = Some(Err(UnusableWal { at, reason }));
        }
    }

    fn try_add(&mut self, record: &Record) -> Result<(), &'static str> {
        const DAMAGED: &str = "is damaged";
        const OTHER_HISTORY: &str = "does not continue the previous backup";
        let kind = record.kind().filter(|_| record.is_intact()).ok_or(DAMAGED)?;
        let is_linked = match self.last.replace(record.at) {
            Some(last) => record.previous() == Some(last),
            None => record.at == self.from.0,
        };
        if !is_linked {
            return Err(OTHER_HISTORY);
        }
        if record.at >= self.to.0 {
            if record.at != self.to.0 || self.backup_end.is_some() {
                return Err(OTHER_HISTORY);
            }
            self.result = Some(Ok(()));
            return Ok(());
        }
        let info = record.captured().get(INFO_OFFSET).ok_or(DAMAGED)?;
        check_kind(kind, info & CHANGES_FILES != 0, self.version)?;
        let body = Body::parse(record.captured(), self.version).ok_or(DAMAGED)?;
        for block in body.blocks.iter().filter(|block| block.is_main_fork) {
            self.changes.add_page(relation(block.file), block.number);
        }
        let mut main = Reader(body.main);
        match (kind.manager, kind.info) {
            _ if kind == SWITCH => self.is_segment_over = true,
            (XLOG, BACKUP_END) if body.main == self.from.0.to_le_bytes() => {
                self.backup_end = self.backup_end.filter(|end| end.0 != record.end);
            }
            // The record of a dropped relation is not needed, because a new file of the same name has this record.
            (STORAGE, CREATE) => {
                let (file, fork) = main.file().zip(main.u32()).ok_or(DAMAGED)?;
                // A table gets its visibility map later, and keeps its pages.
                if fork == 0 {
                    self.changes.add_from(relation(file), 0);
                }
            }
            (STORAGE, TRUNCATE) => {
                let (len, file) = main.u32().zip(main.file()).ok_or(DAMAGED)?;
                self.changes.add_from(relation(file), len);
            }
            // All these records start with the database. Creating or moving it may copy files without logging them.
            (DATABASES, _) => self.changes.add_database(main.u32().ok_or(DAMAGED)?),
            _ => {}
        }
        if self.changes.is_too_large() {
            return Err("has changed too many relations to track");
        }
        Ok(())
    }
}

/// Refuses a record that may change pages in a way that the scan does not see, or that interrupts the history.
fn check_kind(kind: RecordKind, changes_files: bool, version: PgVersion) -> Result<(), &'static str> {
    let is_known = match (kind.manager, kind.info) {
        // Only a restarted server writes this record, and it may have run with `wal_level = minimal`.
        _ if kind == PARAMETER_CHANGE => return Err("shows a restart with other settings"),
        (XLOG, END_OF_RECOVERY | OVERWRITE_CONTINUATION) => return Err("shows a recovery"),
        // Checkpoints, counters, markers and page images.
        (XLOG, 0x00..=0xb0) => !changes_files,
        // The start of a checkpoint.
        (XLOG, 0xe0) => version >= PgVersion::V17,
        // Logical decoding was enabled or disabled.
        (XLOG, 0xf0) => version >= PgVersion::V19,
        (STORAGE, CREATE | TRUNCATE) | (DATABASES, 0x00..=0x20) | (TRANSACTIONS, _) => true,
        (XLOG | STORAGE | DATABASES, _) => false,
        (manager, _) => manager <= LOGICAL_MESSAGES && !changes_files,
    };
    if is_known {
        Ok(())
    } else {
        Err("has a record of an extension or of an unknown type")
    }
}

fn relation(file: FileId) -> RelationId {
    RelationId {
        database: file.database,
        number: file.number,
    }
}
