//! Hides the NUL bytes at the end of preallocated files, so that such files look as if they were appended to.
//!
//! A program that writes through a memory mapping changes neither the size nor, reliably, the modification time.
//! The end of the content is therefore measured in every round, and replaces the size in the listing.

use crate::file::{File, FileKey, Files, Listing, ReadError, Role, Stamp};
use std::{collections::HashMap, time::Duration};

/// Minimum number of trailing NUL bytes that count as padding. Fewer are content: a line in UTF-32 ends with three.
const PADDING_MIN: usize = 4;
/// Bytes read at once to see whether the content has grown.
const PROBE_LEN: usize = 4096;
/// Bytes read at once to search for the end of the content.
const SEARCH_LEN: usize = 256 << 10;
/// Minimum time between two searches of a current file's padding. Until then, its content ends at the first new NUL
/// byte, because another thread of the writer may still fill that space.
const SEARCH_INTERVAL_MS: u64 = 30_000;

/// Where the content of each listed file ends. This state is kept only in memory.
#[derive(Default)]
pub(crate) struct ContentEnds {
    plain: HashMap<FileKey, ContentEnd>,
    /// The stamp and content length of compressed files. Only those in which a read ended with a NUL byte are measured.
    compressed: HashMap<FileKey, (Stamp, u64)>,
}

/// Where the content of an uncompressed file ends.
#[derive(Clone, Copy)]
struct ContentEnd {
    /// The length of the content, without padding.
    len: u64,
    is_padded: bool,
    /// The file's stamp and role at the last backward search for the end of its content, and the time of that search.
    searched_stamp: Stamp,
    searched_role: Role,
    searched_at: u64,
    /// When `len` of a padded file was last seen to change.
    changed_at: Option<u64>,
}

impl ContentEnds {
    /// Returns the listing with the lengths of the content, and the logs that changed while they were measured.
    pub fn measure(&mut self, files: &mut dyn Files, listing: &Listing, now: u64) -> (Listing, Vec<Vec<u8>>) {
        let (mut logs, mut changed) = (listing.logs.clone(), Vec::new());
        let previous_plain = std::mem::take(&mut self.plain);
        let previous_compressed = std::mem::take(&mut self.compressed);
        for (name, listed) in &mut logs {
            for file in listed {
                if !file.is_plain() {
                    let known = previous_compressed
                        .get(&file.key)
                        .filter(|(stamp, _)| *stamp == file.stamp);
                    self.compressed.extend(known.map(|known| (file.key, *known)));
                    continue;
                }
                let known = previous_plain
                    .get(&file.key)
                    .filter(|end| end.searched_stamp.inode == file.stamp.inode);
                match measure_plain(files, file, known.copied(), now) {
                    Ok(end) => {
                        self.plain.insert(file.key, end);
                        file.stamp.size = end.len;
                        if let Some(at) = end.changed_at {
                            file.idle = file.idle.min(Duration::from_millis(now.saturating_sub(at)));
                        }
                    }
                    // Keep the listed size. The error is reported later if the file has to be read.
                    Err(ReadError::Failed(_)) => {}
                    Err(ReadError::Changed | ReadError::Damaged) => {
                        self.plain.extend(known.map(|known| (file.key, *known)));
                        changed.push(name.clone());
                    }
                }
            }
        }
        let listing = Listing {
            logs,
            skipped: listing.skipped.clone(),
            missing: listing.missing.clone(),
        };
        (listing, changed)
    }
}

/// Finds the end of an uncompressed file's content. `known` is the result of the previous round.
fn measure_plain(
    files: &mut dyn Files,
    file: &File,
    known: Option<ContentEnd>,
    now: u64,
) -> Result<ContentEnd, ReadError> {
    let (size, is_current) = (file.stamp.size, file.role == Role::Current);
    let is_unchanged =
        known.is_some_and(|end| end.searched_stamp == file.stamp && end.searched_role == file.role);
    // An unchanged stamp does not prove that a padded file is unchanged, unless it is no longer written to.
    let is_finished = !is_current && file.is_settled();
    if let Some(end) = known
        && is_unchanged
        && (!end.is_padded || is_finished)
    {
        return Ok(end);
    }
    let known_padded = known.filter(|end| end.is_padded);
    let mut end = ContentEnd {
        len: size,
        is_padded: known_padded.is_some(),
        searched_stamp: file.stamp,
        searched_role: file.role,
        searched_at: now,
        changed_at: None,
    };
    let padding_min = if end.is_padded { 1 } else { PADDING_MIN };
    if ends_with_nul(files, file, size, padding_min)? {
        end.is_padded = true;
        // If possible, scan forwards from the previous end, which is cheaper than searching all the padding backwards.
        let mut scanned_end = None;
        if let Some(known) = known_padded.filter(|end| end.len <= size && (is_current || is_unchanged))
            && !ends_with_nul(files, file, known.len, 1)?
        {
            let (len, has_more) = next_nul(files, file, known.len)?;
            let is_search_due =
                now.abs_diff(known.searched_at) >= SEARCH_INTERVAL_MS && (has_more || !is_unchanged);
            if !is_search_due {
                scanned_end = Some(ContentEnd { len, ..known });
            }
        }
        match scanned_end {
            Some(scanned_end) => end = scanned_end,
            None => end.len = search_content_end(files, file)?,
        }
    }
    end.changed_at = known_padded.and_then(|known| {
        if known.len == end.len {
            known.changed_at
        } else {
            Some(now)
        }
    });
    Ok(end)
}

/// Whether the `count` bytes before `end` exist and are NUL.
fn ends_with_nul(files: &mut dyn Files, file: &File, end: u64, count: usize) -> Result<bool, ReadError> {
    let Some(start) = end.checked_sub(count as u64) else {
        return Ok(false);
    };
    let bytes = files.read(file, start, count)?;
    if bytes.len() < count {
        return Err(ReadError::Changed);
    }
    Ok(bytes.iter().all(|byte| *byte == 0))
}

/// The offset of the first NUL byte from `offset` on, and whether content closely follows it.
fn next_nul(files: &mut dyn Files, file: &File, mut offset: u64) -> Result<(u64, bool), ReadError> {
    while offset < file.stamp.size {
        let bytes = files.read(file, offset, PROBE_LEN)?;
        if bytes.is_empty() {
            return Err(ReadError::Changed);
        }
        if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
            return Ok((
                (offset + at as u64).min(file.stamp.size),
                unpadded_len(&bytes) > at,
            ));
        }
        offset += bytes.len() as u64;
    }
    Ok((file.stamp.size, false))
}

/// Searches backwards for the offset after the last byte that is not NUL.
fn search_content_end(files: &mut dyn Files, file: &File) -> Result<u64, ReadError> {
    let mut end = file.stamp.size;
    while end > 0 {
        let start = end.saturating_sub(SEARCH_LEN as u64);
        let len = unpadded_len(&files.read(file, start, (end - start) as usize)?);
        if len > 0 {
            return Ok(start + len as u64);
        }
        end = start;
    }
    Ok(0)
}

/// The length of `bytes` without trailing NUL bytes.
fn unpadded_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}

/// The files of a listing from [`ContentEnds::measure`], without their padding.
pub(crate) struct Unpadded<'a> {
    pub files: &'a mut dyn Files,
    pub ends: &'a mut ContentEnds,
}

impl Unpadded<'_> {
    /// The length of a compressed file's content without padding. The first call decompresses the whole file.
    fn compressed_len(&mut self, file: &File) -> Result<u64, ReadError> {
        if let Some((_, len)) = self.ends.compressed.get(&file.key) {
            return Ok(*len);
        }
        let (mut offset, mut content_end) = (0, 0);
        let len = loop {
            let bytes = match self.files.read(file, offset, SEARCH_LEN) {
                // The damage is permanent, so nothing is trimmed: everything before it counts as content.
                Err(ReadError::Damaged) if file.is_settled() => break u64::MAX,
                bytes => bytes?,
            };
            if let len @ 1.. = unpadded_len(&bytes) {
                content_end = offset + len as u64;
            }
            offset += bytes.len() as u64;
            if bytes.len() < SEARCH_LEN {
                break if offset - content_end < PADDING_MIN as u64 {
                    offset
                } else {
                    content_end
                };
            }
        };
        self.ends.compressed.insert(file.key, (file.stamp, len));
        Ok(len)
    }
}

impl Files for Unpadded<'_> {
    fn read(&mut self, file: &File, offset: u64, len: usize) -> Result<Vec<u8>, ReadError> {
        let mut bytes = self.files.read(file, offset, len)?;
        // The number of requested bytes that precede the file offset `end`.
        let len_before = |end: u64| end.saturating_sub(offset).min(len as u64) as usize;
        if !file.is_plain() {
            if bytes.last() == Some(&0) {
                bytes.truncate(len_before(self.compressed_len(file)?));
            }
            return Ok(bytes);
        }
        // Stop at the first NUL byte after the measured end, which may be padding. The next round measures the file
        // again.
        let measured = len_before(file.stamp.size).min(bytes.len());
        if let Some(at) = bytes[measured..].iter().position(|byte| *byte == 0) {
            bytes.truncate(measured + at);
        }
        // Data that ends with NUL may be stale padding: the file may have been emptied and preallocated again since it
        // was measured, and filled since it was read. Both cases count as a change.
        if bytes.last() == Some(&0)
            && (ends_with_nul(self.files, file, file.stamp.size, PADDING_MIN)?
                || self.files.read(file, offset, bytes.len())? != bytes)
        {
            return Err(ReadError::Changed);
        }
        Ok(bytes)
    }

    fn content_len(&mut self, file: &File) -> Result<u64, ReadError> {
        let len = self.files.content_len(file)?;
        if !ends_with_nul(self.files, file, len, 1)? {
            Ok(len)
        } else if file.is_plain() {
            let mut whole = file.clone();
            whole.stamp.size = len;
            Ok(next_nul(self.files, &whole, file.stamp.size)?.0)
        } else {
            Ok(self.compressed_len(file)?.min(len))
        }
    }

    fn hold(&mut self, log: &[u8], file: &File) {
        self.files.hold(log, file);
    }

    fn release(&mut self, file: &File) {
        self.files.release(file);
    }
}
