//! Tracks and reads one generation of a log: the bytes written between two rotations, in whichever file they are now.

use crate::{
    file::{Encoding, File, Files, ReadError, Role, Stamp},
    position::Position,
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, time::Duration};

/// Maximum number of bytes read at once.
const CHUNK_LEN: usize = 256 << 10;
/// How long to wait for the rest of an unfinished last line.
const PARTIAL_LINE_WAIT: Duration = Duration::from_secs(5);
/// A file that starts with this many NUL bytes has a hole: it was truncated while a program wrote to it without
/// `O_APPEND`.
const HOLE_MIN: usize = 4096;

/// The read state of one generation of a log. The order of the fields is part of the stored cursor.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub position: Position,
    /// The file that held the content when it was last seen.
    pub stamp: Stamp,
    /// Whether that file had the log's own name.
    pub is_current: bool,
    /// Whether that file has been read to its end.
    pub is_drained: bool,
    /// Whether no more data is expected, so that the file may disappear.
    pub is_complete: bool,
    /// Whether the file repeats data that was stored from another file.
    pub is_copy: bool,
    /// Whether everything read so far was the NUL bytes of a hole (see `HOLE_MIN`).
    is_in_hole: bool,
    /// Whether the file was drained and had settled when this process last saw it.
    #[serde(skip)]
    pub is_idle: bool,
    /// Whether the content was copied away from the current file. An unfinished last line can then only continue in the
    /// next generation, so it is not awaited.
    #[serde(skip)]
    is_cut_off: bool,
}

/// The result of one read.
pub(crate) struct Chunk {
    buffer: Vec<u8>,
    data: Range<usize>,
    /// Number of bytes by which the position advanced.
    pub consumed: usize,
}

impl Chunk {
    /// The bytes to store.
    pub fn data(&self) -> &[u8] {
        &self.buffer[self.data.clone()]
    }
}

impl Entry {
    pub fn new(position: Position) -> Self {
        Self {
            position,
            ..Self::default()
        }
    }

    /// Records that `file` holds the content.
    pub fn move_to(&mut self, file: &File) {
        if self.stamp != file.stamp {
            self.is_drained = false;
        }
        self.is_cut_off = file.role == Role::Rotated
            && (self.is_cut_off || (self.is_current && self.stamp.inode != file.stamp.inode));
        self.stamp = file.stamp;
        self.is_current = file.role == Role::Current;
        self.is_drained |= file.encoding == Encoding::Unsupported;
        self.settle(file);
    }

    /// Updates `is_idle` and `is_complete`, which depend on whether the file has been read to its end.
    pub fn settle(&mut self, file: &File) {
        // A file with content beyond its listed size was written to after the listing, so it has not settled, however
        // idle it was before.
        let is_settled = file.is_settled() && !(file.is_plain() && self.position.offset > file.stamp.size);
        self.is_idle = self.is_drained && is_settled;
        let is_final = self.is_complete || is_settled || !file.is_plain();
        self.is_complete = self.is_drained && !self.is_current && is_final;
        if self.is_complete && file.role == Role::Rotated {
            self.position.forget_prefix();
        }
    }

    /// Reads the next bytes and advances past them. Nothing is consumed at the end or before an unfinished line.
    pub fn read(&mut self, files: &mut dyn Files, file: &File) -> Result<Chunk, ReadError> {
        // The window is the data just before the offset. It is read again to check that the file is still the same.
        let (start, window_len) = self.position.window();
        // Rotated files are read to their real end and the current file only to its listed size. Lines then keep
        // their order even if the writer switches files after the listing.
        let listed_remaining = file.stamp.size.saturating_sub(self.position.offset);
        let wanted_len = if self.is_current {
            listed_remaining.min(CHUNK_LEN as u64) as usize
        } else {
            CHUNK_LEN
        };
        // The extra byte shows whether the file has more data than is wanted.
        let mut buffer = files.read(file, start, window_len + wanted_len + 1)?;
        let has_grown = buffer.len() > window_len + wanted_len;
        buffer.truncate(window_len + wanted_len);
        // The first test checks that the data continues the known content. The second notices a truncation during the
        // read.
        if !self.position.precedes(&buffer) || (file.is_plain() && !self.position.is_in(files, file)?) {
            return Err(ReadError::Changed);
        }
        let new_bytes = &buffer[window_len..];
        let is_at_end = new_bytes.len() < CHUNK_LEN;
        let waits_for_line_end =
            file.is_plain() && !self.is_cut_off && (has_grown || file.idle < PARTIAL_LINE_WAIT);
        // Consume whole lines. An unfinished line is consumed only if the wait has ended or it fills the whole chunk.
        let consumed = match new_bytes.iter().rposition(|byte| *byte == b'\n') {
            _ if is_at_end && !waits_for_line_end => new_bytes.len(),
            Some(last) => last + 1,
            None if is_at_end => 0,
            None => new_bytes.len(),
        };
        // The NUL bytes of a hole at the start of the file are consumed, but not stored.
        let zeros = new_bytes[..consumed]
            .iter()
            .take_while(|byte| **byte == 0)
            .count();
        let is_hole = self.is_in_hole || (self.position.offset == 0 && zeros >= HOLE_MIN);
        self.is_in_hole = is_hole && zeros == consumed;
        self.is_drained = is_at_end && consumed == new_bytes.len();
        self.position.advance(&buffer, consumed);
        self.settle(file);
        let data_start = window_len + if is_hole { zeros } else { 0 };
        Ok(Chunk {
            buffer,
            data: data_start..window_len + consumed,
            consumed,
        })
    }
}
