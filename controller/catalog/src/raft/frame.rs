//! The on-disk format of a Raft log segment: a header followed by frames. This module does no I/O.
//!
//! ```text
//! segment = "HFRLOG01" number:u64 crc32c:u32 frame*          (all little-endian)
//! frame   = magic:u32 kind:u32 len:u32 crc32c:u32 body[len]  (the checksum covers kind, len and body)
//! body    = (len:u32 crc32c:u32 bytes)*                      for entries
//!        | index:u64                                        for "entries from this index on are void"
//! ```
//! A frame holds everything that one sync made durable. A crash can therefore tear only the last frame,
//! and an invalid frame that is followed by a valid one must be corruption.

use crate::error::{Error, Result};

/// Length of a segment header, in bytes.
pub const SEGMENT_HEADER_LEN: usize = 20;
const SEGMENT_MAGIC: &[u8; 8] = b"HFRLOG01";
const FRAME_MAGIC: u32 = 0x4d52_4648;
const FRAME_HEADER_LEN: usize = 16;
/// Length of the header (length and checksum) that precedes each entry in a frame body.
const RECORD_HEADER_LEN: usize = 8;
const KIND_ENTRIES: u32 = 1;
const KIND_VOID_FROM: u32 = 2;

/// Maximum length of a frame body; far more than one entry needs. A longer batch is written as several frames.
pub const FRAME_BODY_MAX: usize = 64 << 20;

/// The decoded content of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Log entries, each given as its offset in the segment and its length.
    Entries(Vec<(usize, usize)>),
    /// Truncates the log: entries with this index or a higher one are void.
    VoidFrom(u64),
}

/// The result of scanning a segment.
#[derive(Debug, PartialEq, Eq)]
pub struct Scan {
    /// The complete frames, in order.
    pub frames: Vec<Frame>,
    /// Offset for the next frame. Any bytes after it were torn by a crash.
    pub end: usize,
}

/// Encodes the header of a segment.
pub fn segment_header(number: u64) -> [u8; SEGMENT_HEADER_LEN] {
    let mut header = [0; SEGMENT_HEADER_LEN];
    header[..8].copy_from_slice(SEGMENT_MAGIC);
    header[8..16].copy_from_slice(&number.to_le_bytes());
    let sum = crc32c::crc32c(&header[..16]);
    header[16..].copy_from_slice(&sum.to_le_bytes());
    header
}

/// Given the lengths of entries, returns how many of the first ones belong in the next frame. That includes the first
/// entry even if it is too long, so that [`encode_entries`] refuses it.
pub(super) fn entries_in_next_frame(lengths: impl Iterator<Item = usize>) -> usize {
    let mut body_len = 0;
    let mut count = 0;
    for len in lengths {
        body_len += len + RECORD_HEADER_LEN;
        if count > 0 && body_len > FRAME_BODY_MAX {
            break;
        }
        count += 1;
    }
    count
}

/// Encodes a frame of entries. Also returns the offset of each entry within the frame.
pub fn encode_entries<B: AsRef<[u8]>>(entries: &[B]) -> Result<(Vec<u8>, Vec<usize>)> {
    let len = entries
        .iter()
        .map(|entry| entry.as_ref().len() + RECORD_HEADER_LEN)
        .sum::<usize>();
    if len > FRAME_BODY_MAX {
        return Err(Error::refused(
            holdfast_core::ErrorKind::TooLarge,
            "a batch of Raft entries is too long",
        ));
    }
    let mut body = Vec::with_capacity(len);
    let mut offsets = Vec::with_capacity(entries.len());
    for entry in entries {
        let bytes = entry.as_ref();
        body.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
        body.extend_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
        offsets.push(FRAME_HEADER_LEN + body.len());
        body.extend_from_slice(bytes);
    }
    Ok((encode_frame(KIND_ENTRIES, &body), offsets))
}

/// Encodes a frame that voids the entries from `index` on.
pub fn encode_void_from(index: u64) -> Vec<u8> {
    encode_frame(KIND_VOID_FROM, &index.to_le_bytes())
}

fn encode_frame(kind: u32, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_LEN + body.len());
    bytes.extend_from_slice(&FRAME_MAGIC.to_le_bytes());
    bytes.extend_from_slice(&kind.to_le_bytes());
    // The fallback is never used, because bodies are bounded by `FRAME_BODY_MAX`.
    bytes.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
    // Bytes 4..12 are the kind and the length.
    let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes[4..12]), body);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

/// Parses segment `number`. Only the last segment (`is_last`) may have an end that a crash has torn. Returns `None` if
/// even the header of that segment is torn.
///
/// # Errors
/// `Corrupt` when data that was once durable has changed.
pub fn scan(bytes: &[u8], number: u64, is_last: bool) -> Result<Option<Scan>> {
    let subject = || format!("segment {number} of the Raft log");
    if bytes.get(..SEGMENT_HEADER_LEN) != Some(&segment_header(number)[..]) {
        // The header is synced before the first frame is written, so a bad header followed by a frame is corruption.
        return if is_last && !has_frame(bytes) {
            Ok(None)
        } else {
            Err(Error::corrupt(
                subject(),
                "its header is invalid; restore the node from its peers or a backup",
            ))
        };
    }
    let mut frames = Vec::new();
    let mut end = SEGMENT_HEADER_LEN;
    while end < bytes.len() {
        let Some((frame, len)) = parse(bytes, end) else {
            // Only the last frame of the last segment can be torn. Anything else is corruption.
            if !is_last || has_frame(&bytes[end + 1..]) {
                return Err(Error::corrupt(
                    subject(),
                    format!(
                        "the frame at byte {end} is corrupt; restore the node from its peers or a backup"
                    ),
                ));
            }
            break;
        };
        frames.push(frame);
        end += len;
    }
    Ok(Some(Scan { frames, end }))
}

/// Parses the frame at offset `at` and returns it with its length, if it is complete and its checksum matches.
fn parse(bytes: &[u8], at: usize) -> Option<(Frame, usize)> {
    let header = bytes.get(at..at + FRAME_HEADER_LEN)?;
    if read_u32(header, 0)? != FRAME_MAGIC {
        return None;
    }
    let kind = read_u32(header, 4)?;
    let len = usize::try_from(read_u32(header, 8)?)
        .ok()
        .filter(|len| *len <= FRAME_BODY_MAX)?;
    let start = at + FRAME_HEADER_LEN;
    let body = bytes.get(start..start.checked_add(len)?)?;
    if crc32c::crc32c_append(crc32c::crc32c(&header[4..12]), body) != read_u32(header, 12)? {
        return None;
    }
    let frame = match kind {
        KIND_ENTRIES => Frame::Entries(parse_records(body, start)?),
        KIND_VOID_FROM => Frame::VoidFrom(u64::from_le_bytes(body.try_into().ok()?)),
        _ => return None,
    };
    Some((frame, FRAME_HEADER_LEN + len))
}

/// Returns the segment offset and length of each entry in a frame body that begins at offset `start`.
fn parse_records(body: &[u8], start: usize) -> Option<Vec<(usize, usize)>> {
    let mut records = Vec::new();
    let mut at = 0;
    while at < body.len() {
        let len = usize::try_from(read_u32(body, at)?).ok()?;
        at += RECORD_HEADER_LEN;
        body.get(at..at.checked_add(len)?)?;
        records.push((start + at, len));
        at += len;
    }
    Some(records)
}

/// Whether a valid frame begins anywhere in `bytes`.
fn has_frame(bytes: &[u8]) -> bool {
    let magic = FRAME_MAGIC.to_le_bytes();
    let mut from = 0;
    while let Some(at) = find_magic(&bytes[from..], &magic) {
        if parse(bytes, from + at).is_some() {
            return true;
        }
        from += at + 1;
    }
    false
}

fn find_magic(bytes: &[u8], magic: &[u8; 4]) -> Option<usize> {
    bytes.windows(4).position(|window| window == magic)
}

/// Encodes the length and checksum that precede an entry.
pub fn record_header(bytes: &[u8]) -> [u8; RECORD_HEADER_LEN] {
    let mut header = [0; RECORD_HEADER_LEN];
    header[..4].copy_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    header[4..].copy_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
    header
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}
