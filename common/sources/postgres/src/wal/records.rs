//! Parses WAL records page by page, and captures the first bytes of the records that the caller wants.
//!
//! Source: the page and record headers as `pg_waldump` reads them. Resource manager and record numbers are the same in
//! all supported versions.

use crate::version::PgVersion;
use serde::{Deserialize, Serialize};

/// Page flag: the page starts with the continuation of a record.
pub(crate) const FLAG_CONTINUATION: u16 = 1;
/// Page flag: the page has the long header of a segment's first page.
pub(crate) const FLAG_LONG_HEADER: u16 = 2;
/// Sizes of the short and long page headers in bytes.
const PAGE_HEADER: usize = 24;
pub(crate) const LONG_PAGE_HEADER: usize = 40;
/// Size of a record header in bytes.
const RECORD_HEADER: usize = 24;
/// Offset of the CRC-32C in the record header. It covers the record body, followed by the header up to this offset.
const CRC_OFFSET: usize = 20;
/// Block IDs within a record: main data with a short or long length, and the blocks that may precede it.
const DATA_SHORT: u8 = 255;
const DATA_LONG: u8 = 254;
const ORIGIN: u8 = 253;
const TOP_XID: u8 = 252;

/// The record that ends a segment early.
pub(crate) const SWITCH: RecordKind = RecordKind {
    manager: 0,
    info: 0x40,
};
/// The record that a server writes when it starts with changed settings (`xl_parameter_change`).
pub(crate) const PARAMETER_CHANGE: RecordKind = RecordKind {
    manager: 0,
    info: 0x60,
};
/// The ID of the transaction resource manager.
pub(crate) const TRANSACTIONS: u8 = 1;
/// PostgreSQL's epoch, 2000-01-01, in microseconds since 1970.
pub(crate) const EPOCH_2000: i64 = 946_684_800_000_000;

/// The type of a record, from its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordKind {
    /// The resource manager ID.
    pub(crate) manager: u8,
    /// The record type within the resource manager: the high four bits of the info byte.
    pub(crate) info: u8,
}

/// A record's position and first bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The position at which the record starts.
    pub(crate) at: u64,
    /// The position after the last byte seen so far, including padding.
    pub(crate) end: u64,
    /// The captured first bytes, starting with the record header.
    head: Vec<u8>,
    /// The CRC of the body bytes seen so far, or `None` if checksums are not computed.
    crc: Option<u32>,
    /// Number of bytes not yet seen.
    remaining: usize,
}

impl Record {
    /// Returns the record type, or `None` while the header is incomplete.
    pub(crate) fn kind(&self) -> Option<RecordKind> {
        let header = self.head.get(..RECORD_HEADER)?;
        Some(RecordKind {
            manager: *header.get(17)?,
            info: *header.get(16)? & 0xf0,
        })
    }

    /// Whether the checksum is correct. Always `false` unless the parser computes checksums.
    pub(crate) fn is_intact(&self) -> bool {
        self.crc.is_some_and(|crc| crc_matches(&self.head, crc))
    }

    /// Returns the captured bytes, starting with the record header.
    pub(crate) fn captured(&self) -> &[u8] {
        &self.head
    }

    /// Returns the ID of the transaction that wrote the record.
    pub(crate) fn xid(&self) -> Option<u32> {
        u32_at(&self.head, 4)
    }

    /// Returns the start of the previous record (`xl_prev`).
    pub(crate) fn previous(&self) -> Option<u64> {
        previous(&self.head)
    }

    /// Reads the timestamp at `offset` in the main data, as microseconds since 1970.
    pub(crate) fn time_at(&self, offset: usize) -> Option<i64> {
        let bytes = self.data()?.get(offset..)?.first_chunk()?;
        Some(i64::from_le_bytes(*bytes).saturating_add(EPOCH_2000))
    }

    /// Returns the captured main data, without its length prefix.
    pub(crate) fn data(&self) -> Option<&[u8]> {
        let mut at = RECORD_HEADER;
        loop {
            match *self.head.get(at)? {
                // Each block starts with a one-byte ID.
                ORIGIN => at += 1 + 2,
                TOP_XID => at += 1 + 4,
                DATA_SHORT => return self.head.get(at + 2..),
                DATA_LONG => return self.head.get(at + 5..),
                _ => return None,
            }
        }
    }

    /// Consumes more bytes of the record. Captures the header, and up to `capture_len` bytes in total.
    fn feed(&mut self, bytes: &[u8], capture_len: impl Fn(RecordKind) -> usize) {
        if let Some(crc) = &mut self.crc
            && let Some(body) = bytes.get(RECORD_HEADER.saturating_sub(self.head.len())..)
        {
            *crc = crc32c::crc32c_append(*crc, body);
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let wanted = self.kind().map_or(RECORD_HEADER, &capture_len);
            let missing = wanted.saturating_sub(self.head.len());
            if missing == 0 {
                break;
            }
            let (captured, later) = rest.split_at(missing.min(rest.len()));
            self.head.extend_from_slice(captured);
            rest = later;
        }
        self.remaining = self.remaining.saturating_sub(bytes.len());
    }
}

/// Returns the `xl_prev` of the record at the start of `bytes`.
pub(crate) fn previous(bytes: &[u8]) -> Option<u64> {
    bytes.get(8..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Whether `bytes` starts with a complete record that has a correct checksum.
pub(crate) fn begins_with_record(bytes: &[u8]) -> bool {
    let body = u32_at(bytes, 0).and_then(|len| bytes.get(RECORD_HEADER..len as usize));
    body.is_some_and(|body| crc_matches(bytes, crc32c::crc32c(body)))
}

/// Whether `bytes`, the rest of a page, starts with a record of the transaction manager. A record that continues on the
/// next page cannot be verified and counts as a match.
pub(crate) fn may_end_transaction(bytes: &[u8]) -> bool {
    let is_continued = u32_at(bytes, 0).is_some_and(|len| len as usize > bytes.len());
    // The resource manager ID is followed by two bytes of padding.
    bytes.get(17..CRC_OFFSET) == Some(&[TRANSACTIONS, 0, 0]) && (is_continued || begins_with_record(bytes))
}

/// Whether the checksum stored in a record's `header` is correct, given the CRC of the record's body.
fn crc_matches(header: &[u8], body_crc: u32) -> bool {
    u32_at(header, CRC_OFFSET)
        .is_some_and(|crc| crc == crc32c::crc32c_append(body_crc, &header[..CRC_OFFSET]))
}

/// Parses the records of consecutive WAL pages.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Records {
    /// A record that continues on the next page.
    pending: Option<Record>,
    computes_checksums: bool,
    /// The previous record's buffer, for reuse.
    #[serde(skip)]
    spare_buffer: Vec<u8>,
}

impl Records {
    /// Creates a parser that also verifies record checksums.
    pub(crate) fn with_checksums() -> Self {
        Self {
            computes_checksums: true,
            ..Self::default()
        }
    }

    /// Parses the page at `position`. `capture_len` returns how many leading bytes of a record are needed, and
    /// `on_record` receives each record that ends in this page. Returns `false` if no WAL follows in this segment.
    pub(crate) fn parse_page(
        &mut self,
        page: &[u8],
        position: u64,
        capture_len: impl Fn(RecordKind) -> usize,
        mut on_record: impl FnMut(&Record),
    ) -> bool {
        let Some((header_len, continued_len)) = parse_page_header(page, position) else {
            self.pending = None;
            return false;
        };
        // Feeds `len` bytes of the page to a record. Returns the record if it continues on the next page.
        let mut feed = |mut record: Record, offset: usize, len: usize, spare_buffer: &mut Vec<u8>| {
            record.feed(&page[offset..offset + len], &capture_len);
            record.end = position.saturating_add((offset + len.next_multiple_of(8)) as u64);
            if record.remaining > 0 {
                return Some(record);
            }
            on_record(&record);
            record.head.clear();
            *spare_buffer = record.head;
            None
        };
        let mut offset = header_len;
        // Finish the record that began on an earlier page. If this page does not continue it, discard it, as the server
        // does.
        let pending = self.pending.take();
        if let Some(len) = continued_len {
            let len_in_page = len.min(page.len() - offset);
            if let Some(record) = pending.filter(|record| record.remaining == len) {
                self.pending = feed(record, offset, len_in_page, &mut self.spare_buffer);
            }
            offset += len_in_page.next_multiple_of(8);
        }
        // Parse the records that begin on this page. Each is aligned to 8 bytes and starts with its total length.
        while let Some(rest) = page.get(offset..).filter(|rest| rest.len() >= 8) {
            let len = u32_at(rest, 0).unwrap_or(0) as usize;
            if len < RECORD_HEADER {
                return false;
            }
            let len_in_page = len.min(rest.len());
            let record = Record {
                at: position + offset as u64,
                end: 0,
                head: std::mem::take(&mut self.spare_buffer),
                crc: self.computes_checksums.then_some(0),
                remaining: len,
            };
            self.pending = feed(record, offset, len_in_page, &mut self.spare_buffer);
            offset += len_in_page.next_multiple_of(8);
        }
        true
    }
}

/// Returns the header length and, if the page continues a record, that record's remaining length. Returns `None` unless
/// this is a valid page for `position`.
fn parse_page_header(page: &[u8], position: u64) -> Option<(usize, Option<usize>)> {
    let flags = u16_at(page, 2)?;
    version_of(page)?;
    let page_position = page.get(8..16)?.first_chunk().copied().map(u64::from_le_bytes)?;
    // PostgreSQL recycles segments, so pages after the end of the WAL carry old positions.
    if page_position != position {
        return None;
    }
    let header_len = if flags & FLAG_LONG_HEADER == 0 {
        PAGE_HEADER
    } else {
        LONG_PAGE_HEADER
    };
    let continued = u32_at(page, 16)? as usize;
    (page.len() > header_len).then_some((header_len, (flags & FLAG_CONTINUATION != 0).then_some(continued)))
}

/// Returns the version of the server that wrote a page.
pub(crate) fn version_of(page: &[u8]) -> Option<PgVersion> {
    PgVersion::from_wal_magic(u16_at(page, 0)?).ok()
}

/// Returns the timeline in a page header, or `None` unless this is a valid page for `position`.
pub(crate) fn timeline_of(page: &[u8], position: u64) -> Option<u32> {
    parse_page_header(page, position).and_then(|_| u32_at(page, 4))
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_le_bytes)
}

/// Reads a little-endian `u32` at offset `at`.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// Builds test WAL in the format of PostgreSQL 15.
#[cfg(test)]
pub(crate) mod test_wal {
    use super::*;

    pub(crate) const PAGE: usize = 8192;
    pub(crate) const START: u64 = 3 << 24;

    /// Builds a record of resource manager `manager`, with `flags` as its info byte and without a checksum.
    pub(crate) fn record(manager: u8, flags: u8, data: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; RECORD_HEADER];
        bytes[16] = flags;
        bytes[17] = manager;
        if data.len() < 256 {
            bytes.extend([DATA_SHORT, data.len() as u8]);
        } else {
            bytes.push(DATA_LONG);
            bytes.extend((data.len() as u32).to_le_bytes());
        }
        bytes.extend(data);
        let len = bytes.len() as u32;
        bytes[..4].copy_from_slice(&len.to_le_bytes());
        bytes
    }

    /// Lays out `records` in pages.
    pub(crate) fn pages(records: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut pages: Vec<Vec<u8>> = Vec::new();
        let start_page = |pages: &mut Vec<Vec<u8>>, remaining: usize| {
            if let Some(last) = pages.last_mut() {
                last.resize(PAGE, 0);
            }
            let first = pages.is_empty();
            let mut page = vec![0; if first { LONG_PAGE_HEADER } else { PAGE_HEADER }];
            page[..2].copy_from_slice(&0xD110_u16.to_le_bytes());
            let flags = u16::from(first) * FLAG_LONG_HEADER + u16::from(remaining > 0) * FLAG_CONTINUATION;
            page[2..4].copy_from_slice(&flags.to_le_bytes());
            let position = START + (pages.len() * PAGE) as u64;
            page[8..16].copy_from_slice(&position.to_le_bytes());
            page[16..20].copy_from_slice(&(remaining as u32).to_le_bytes());
            pages.push(page);
        };
        start_page(&mut pages, 0);
        for record in records {
            let mut rest = &record[..];
            while !rest.is_empty() {
                let free = PAGE - pages.last().unwrap().len();
                if free == 0 {
                    let remaining = if rest.len() == record.len() { 0 } else { rest.len() };
                    start_page(&mut pages, remaining);
                    continue;
                }
                let (chunk, later) = rest.split_at(free.min(rest.len()));
                pages.last_mut().unwrap().extend(chunk);
                rest = later;
            }
            let len = pages.last().unwrap().len().next_multiple_of(8);
            pages.last_mut().unwrap().resize(len, 0);
        }
        pages.last_mut().unwrap().resize(PAGE, 0);
        pages
    }
}
