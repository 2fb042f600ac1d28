//! Walks the records of WAL, page by page, and keeps the beginnings of those that somebody looks for.
//!
//! Source: the page and record headers as `pg_waldump` reads them; the numbers of resource managers and records are the same in
//! all known versions.

use crate::version::PgVersion;

/// Flag of a page: it begins with the rest of a record.
const CONTINUES: u16 = 1;
/// Flag of a page: its header is the long one, of a segment's first page.
const LONG: u16 = 2;
/// Bytes of a page's header, and of the long one.
const PAGE_HEADER: usize = 24;
pub(crate) const LONG_PAGE_HEADER: usize = 40;
/// Bytes of a record's header.
const RECORD_HEADER: usize = 24;
/// Where the header has the record's CRC-32C, which covers the rest of the record and then the header up to there.
const CRC_AT: usize = 20;
/// Kinds of a record's parts: its data with a short or a long length, and what may stand before it.
const DATA_SHORT: u8 = 255;
const DATA_LONG: u8 = 254;
const ORIGIN: u8 = 253;
const TOP_XID: u8 = 252;

/// Number of the resource manager of transactions.
pub(crate) const TRANSACTIONS: u8 = 1;
/// Servers count microseconds from the year 2000.
pub(crate) const EPOCH_2000: i64 = 946_684_800_000_000;

/// What a record is, by its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordKind {
    /// Number of its resource manager.
    pub(crate) manager: u8,
    /// Which of that one's records it is, in the upper half of its flags.
    pub(crate) info: u8,
}

/// The beginning of a record.
#[derive(Debug)]
pub(crate) struct Record {
    /// Where it begins.
    pub(crate) at: u64,
    /// Behind its last byte that was seen, padding included.
    pub(crate) end: u64,
    head: Vec<u8>,
    /// Of what was seen behind the header; none where nobody asks.
    crc: Option<u32>,
    /// Bytes that are still to come.
    left: usize,
}

impl Record {
    /// What it is; none while not all of its header was seen.
    pub(crate) fn kind(&self) -> Option<RecordKind> {
        let header = self.head.get(..RECORD_HEADER)?;
        Some(RecordKind {
            manager: *header.get(17)?,
            info: *header.get(16)? & 0xf0,
        })
    }

    /// Whether its checksum is right. False unless the walk computes checksums.
    pub(crate) fn is_intact(&self) -> bool {
        self.crc.is_some_and(|crc| has_crc(&self.head, crc))
    }

    /// The transaction that wrote it.
    pub(crate) fn xid(&self) -> Option<u32> {
        u32_at(&self.head, 4)
    }

    /// Where the record before it begins (`xl_prev`).
    pub(crate) fn previous(&self) -> Option<u64> {
        previous(&self.head)
    }

    /// The time at that offset of its data, in microseconds since 1970.
    pub(crate) fn time_at(&self, offset: usize) -> Option<i64> {
        let bytes = self.data()?.get(offset..)?.first_chunk()?;
        Some(i64::from_le_bytes(*bytes).saturating_add(EPOCH_2000))
    }

    /// Its own data, behind what says how long it is.
    pub(crate) fn data(&self) -> Option<&[u8]> {
        let mut at = RECORD_HEADER;
        loop {
            match *self.head.get(at)? {
                ORIGIN => at += 1 + 2,
                TOP_XID => at += 1 + 4,
                DATA_SHORT => return self.head.get(at + 2..),
                DATA_LONG => return self.head.get(at + 5..),
                _ => return None,
            }
        }
    }

    /// Takes bytes that follow, and keeps the header, and of what is looked for as much as that needs.
    fn feed(&mut self, bytes: &[u8], kept: impl Fn(RecordKind) -> usize) {
        if let Some(crc) = &mut self.crc
            && let Some(body) = bytes.get(RECORD_HEADER.saturating_sub(self.head.len())..)
        {
            *crc = crc32c::crc32c_append(*crc, body);
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let wanted = self.kind().map_or(RECORD_HEADER, &kept);
            let room = wanted.saturating_sub(self.head.len());
            if room == 0 {
                break;
            }
            let (now, later) = rest.split_at(room.min(rest.len()));
            self.head.extend_from_slice(now);
            rest = later;
        }
        self.left = self.left.saturating_sub(bytes.len());
    }
}

/// The `xl_prev` of the record that these bytes begin with.
pub(crate) fn previous(bytes: &[u8]) -> Option<u64> {
    bytes.get(8..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Whether these bytes begin with a whole record whose checksum is right.
pub(crate) fn begins_with_record(bytes: &[u8]) -> bool {
    let body = u32_at(bytes, 0).and_then(|len| bytes.get(RECORD_HEADER..len as usize));
    body.is_some_and(|body| has_crc(bytes, crc32c::crc32c(body)))
}

/// Whether these bytes, the rest of a page, begin with a record of the transaction manager. One that goes on in the next page cannot
/// be checked, and counts.
pub(crate) fn may_end_transaction(bytes: &[u8]) -> bool {
    let goes_on = u32_at(bytes, 0).is_some_and(|len| len as usize > bytes.len());
    bytes.get(17..CRC_AT) == Some(&[TRANSACTIONS, 0, 0]) && (goes_on || begins_with_record(bytes))
}

fn has_crc(header: &[u8], of_body: u32) -> bool {
    u32_at(header, CRC_AT).is_some_and(|crc| crc == crc32c::crc32c_append(of_body, &header[..CRC_AT]))
}

/// Goes through the pages of segments, one after the other.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// One whose end was not seen yet.
    pending: Option<Record>,
    computes_checksums: bool,
    /// The buffer of the last record, for the next one.
    spare: Vec<u8>,
}

impl Records {
    /// A walk whose records know whether they are intact.
    pub(crate) fn with_checksums() -> Self {
        Self {
            computes_checksums: true,
            ..Self::default()
        }
    }

    /// Goes through the page at a position. `kept` says how many of a record's first bytes are needed, `found` gets each that
    /// ends there. False: no WAL follows in this segment.
    pub(crate) fn page(
        &mut self,
        page: &[u8],
        position: u64,
        kept: impl Fn(RecordKind) -> usize,
        mut found: impl FnMut(&Record),
    ) -> bool {
        let Some((header, continued)) = header(page, position) else {
            self.pending = None;
            return false;
        };
        let mut feed = |mut record: Record, at: usize, len: usize, spare: &mut Vec<u8>| {
            record.feed(&page[at..at + len], &kept);
            record.end = position.saturating_add((at + len.next_multiple_of(8)) as u64);
            if record.left > 0 {
                return Some(record);
            }
            found(&record);
            record.head.clear();
            *spare = record.head;
            None
        };
        let mut at = header;
        // What was begun and does not go on was given up by the server too.
        let pending = self.pending.take();
        if let Some(len) = continued {
            let here = len.min(page.len() - at);
            if let Some(record) = pending.filter(|record| record.left == len) {
                self.pending = feed(record, at, here, &mut self.spare);
            }
            at += here.next_multiple_of(8);
        }
        while let Some(rest) = page.get(at..).filter(|rest| rest.len() >= 8) {
            let len = u32_at(rest, 0).unwrap_or(0) as usize;
            if len < RECORD_HEADER {
                return false;
            }
            let here = len.min(rest.len());
            let record = Record {
                at: position + at as u64,
                end: 0,
                head: std::mem::take(&mut self.spare),
                crc: self.computes_checksums.then_some(0),
                left: len,
            };
            self.pending = feed(record, at, here, &mut self.spare);
            at += here.next_multiple_of(8);
        }
        true
    }
}

/// The length of a page's header, and how much of it continues a record; none for what is no page of that position.
fn header(page: &[u8], position: u64) -> Option<(usize, Option<usize>)> {
    let flags = u16_at(page, 2)?;
    let _: PgVersion = PgVersion::from_wal_magic(u16_at(page, 0)?).ok()?;
    let at = page.get(8..16)?.first_chunk().copied().map(u64::from_le_bytes)?;
    // A server takes old segments for new ones: what was written before lies behind the end.
    if at != position {
        return None;
    }
    let len = if flags & LONG == 0 {
        PAGE_HEADER
    } else {
        LONG_PAGE_HEADER
    };
    let continued = u32_at(page, 16)? as usize;
    (page.len() > len).then_some((len, (flags & CONTINUES != 0).then_some(continued)))
}

/// The timeline that began a page; none for what is no page of that position.
pub(crate) fn timeline_of(page: &[u8], position: u64) -> Option<u32> {
    header(page, position).and_then(|_| u32_at(page, 4))
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_le_bytes)
}

/// Four bytes as a number.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// WAL as a server of version 15 writes it.
#[cfg(test)]
pub(crate) mod made {
    use super::*;

    pub(crate) const PAGE: usize = 8192;
    pub(crate) const START: u64 = 3 << 24;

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

    /// Pages with these records.
    pub(crate) fn pages(records: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut pages: Vec<Vec<u8>> = Vec::new();
        let begin = |pages: &mut Vec<Vec<u8>>, left: usize| {
            if let Some(last) = pages.last_mut() {
                last.resize(PAGE, 0);
            }
            let first = pages.is_empty();
            let mut page = vec![0; if first { LONG_PAGE_HEADER } else { PAGE_HEADER }];
            page[..2].copy_from_slice(&0xD110_u16.to_le_bytes());
            let flags = u16::from(first) * LONG + u16::from(left > 0) * CONTINUES;
            page[2..4].copy_from_slice(&flags.to_le_bytes());
            let position = START + (pages.len() * PAGE) as u64;
            page[8..16].copy_from_slice(&position.to_le_bytes());
            page[16..20].copy_from_slice(&(left as u32).to_le_bytes());
            pages.push(page);
        };
        begin(&mut pages, 0);
        for record in records {
            let mut rest = &record[..];
            while !rest.is_empty() {
                let room = PAGE - pages.last().unwrap().len();
                if room == 0 {
                    let left = if rest.len() == record.len() { 0 } else { rest.len() };
                    begin(&mut pages, left);
                    continue;
                }
                let (now, later) = rest.split_at(room.min(rest.len()));
                pages.last_mut().unwrap().extend(now);
                rest = later;
            }
            let len = pages.last().unwrap().len().next_multiple_of(8);
            pages.last_mut().unwrap().resize(len, 0);
        }
        pages.last_mut().unwrap().resize(PAGE, 0);
        pages
    }
}
