//! Splits a large file or a stream into pieces, which are runs of consecutive chunks, and distributes them to the
//! workers.

use super::{density::Probe, old_file::OldFile, store_chunk::Sink};
use crate::engine::{
    shared::Shared,
    state::{
        file_assembly::Draft,
        large_file::{LargeFile, Piece},
    },
    stats::add,
};
use holdfast_core::{Result, limits::CHUNK_MAX};
use holdfast_repo::{Segment, Strategy};
use std::{
    os::fd::OwnedFd,
    sync::{Arc, atomic::Ordering},
};

/// The size of the read window. With space for two maximum-size chunks, the chunker always sees enough data, and moving
/// the unchunked remainder to the front never copies more bytes than were read.
const WINDOW_LEN: usize = 2 * CHUNK_MAX;
/// Minimum bytes of chunks that are passed to another worker as one piece.
const PIECE_MIN: usize = 1 << 20;
/// Content may have moved since the previous version. It is searched for up to this many bytes before and after its
/// expected offset.
const SEARCH_RADIUS: u64 = 1 << 20;

/// One pass over a file or stream.
pub(super) struct Cutter<'c> {
    pub shared: &'c Shared,
    pub sink: &'c mut Sink,
    pub file: &'c Arc<LargeFile>,
    pub strategy: Strategy,
    /// Whether signatures are kept for deltas against the next version.
    pub keeps_signatures: bool,
    /// Whether the file belongs to a database, whose segments may use fewer chunks.
    pub is_database: bool,
    /// The previous version of the file.
    pub old: OldFile,
    pub probe: Probe,
    /// The number of the next piece.
    pub next_piece: u32,
    /// The offset of the next piece.
    pub offset: u64,
}

impl Cutter<'_> {
    /// Records a hole from the current offset up to `to`.
    pub fn skip_hole(&mut self, to: u64) -> Result<()> {
        if to <= self.offset {
            return Ok(());
        }
        let len = to - self.offset;
        self.add_segment(Draft::Done(Segment::Hole(len)), len)
    }

    /// Adds a segment of `len` bytes that needs no worker.
    pub fn add_segment(&mut self, draft: Draft, len: u64) -> Result<()> {
        self.file
            .add(self.shared, self.sink, self.next_piece, vec![draft])?;
        self.next_piece += 1;
        self.offset += len;
        Ok(())
    }

    /// Reads and chunks the input up to the offset `end`. Returns whether the input reached end of file.
    ///
    /// `fill(offset, bytes, wanted)` must extend `bytes`, which starts at `offset`, to `wanted` bytes, and return
    /// whether it reached end of file.
    pub fn read_content_defined(
        &mut self,
        end: u64,
        window: &mut Vec<u8>,
        mut fill: impl FnMut(u64, &mut Vec<u8>, usize) -> Result<bool>,
    ) -> Result<bool> {
        window.clear();
        let (mut file_ended, mut is_last_window) = (false, false);
        loop {
            self.shared.check_cancelled()?;
            if !is_last_window {
                // Read only up to `end`: most files are smaller than a window.
                let remaining = usize::try_from(end - self.offset)
                    .unwrap_or(WINDOW_LEN)
                    .min(WINDOW_LEN);
                file_ended = fill(self.offset, window, remaining)?;
                is_last_window = file_ended || self.offset + window.len() as u64 >= end;
            }
            if window.is_empty() {
                return Ok(file_ended);
            }
            let mut used = 0;
            while used < window.len() && (is_last_window || window.len() - used >= CHUNK_MAX) {
                let (lens, len) = cut_piece(self.shared, &window[used..], is_last_window);
                let mut bytes = self.shared.buffers.take(len);
                bytes.extend_from_slice(&window[used..used + len]);
                used += len;
                self.dispatch_piece(bytes, lens)?;
            }
            window.copy_within(used.., 0);
            window.truncate(window.len() - used);
            if is_last_window && window.is_empty() {
                return Ok(file_ended);
            }
        }
    }

    /// Queues a piece for another worker, or stores it on this thread if the queue is full. `lens` are the lengths of
    /// the chunks in `bytes`.
    pub fn dispatch_piece(&mut self, bytes: Vec<u8>, lens: Vec<u32>) -> Result<()> {
        let (start, len) = (self.offset, bytes.len() as u64);
        // The range of the previous version with which the piece is compared.
        let (from, to) = match self.strategy {
            Strategy::Fixed => (start, start + len),
            Strategy::ContentDefined => {
                let shift = self.file.shift.load(Ordering::Relaxed);
                let expected = start.saturating_add_signed(shift.saturating_neg());
                (
                    expected.saturating_sub(SEARCH_RADIUS),
                    expected.saturating_add(len + SEARCH_RADIUS),
                )
            }
        };
        let old = self.old.overlapping(self.shared, self.sink, from, to)?;
        add(&self.shared.stats.bytes_read, len);
        self.probe.feed(start, &bytes);
        self.file.begin_piece();
        let piece = Piece {
            file: Arc::clone(self.file),
            number: self.next_piece,
            offset: start,
            bytes,
            lens,
            strategy: self.strategy,
            old,
            keeps_signatures: self.keeps_signatures,
            is_database: self.is_database,
        };
        self.next_piece += 1;
        self.offset += len;
        match self.shared.queue.offer_piece(piece) {
            Some(piece) => piece.store(self.shared, self.sink),
            None => Ok(()),
        }
    }
}

/// Extends `bytes`, which starts at `offset`, to `wanted` bytes. Returns whether the file ended.
pub(super) fn read_into(
    shared: &Shared,
    fd: &OwnedFd,
    offset: u64,
    bytes: &mut Vec<u8>,
    wanted: usize,
) -> Result<bool> {
    while bytes.len() < wanted {
        let remaining = wanted - bytes.len();
        bytes.reserve_exact(remaining);
        let read_offset = offset + bytes.len() as u64;
        let start = bytes.len();
        // A rate limit may require shorter reads.
        let read_len = shared.settings.limits.read.piece(remaining);
        let read = if read_len < remaining {
            shared.check_cancelled()?;
            bytes.resize(start + read_len, 0);
            rustix::io::pread(fd, &mut bytes[start..], read_offset)?
        } else {
            rustix::io::pread(fd, rustix::buffer::spare_capacity(bytes), read_offset)?
        };
        // The read may have filled more of the buffer's capacity than was requested.
        let read = read.min(remaining);
        bytes.truncate(start + read);
        shared.throttle_read(read);
        if read == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Cuts chunks from the front of the window until they fill a piece or more input is needed. Returns their lengths and
/// the total.
fn cut_piece(shared: &Shared, window: &[u8], is_last_window: bool) -> (Vec<u32>, usize) {
    let (mut lens, mut used) = (Vec::new(), 0);
    while used < window.len() && used < PIECE_MIN {
        let rest = &window[used..];
        if !is_last_window && rest.len() < CHUNK_MAX {
            break;
        }
        let len = shared.chunker.cut(rest);
        lens.push(len as u32);
        used += len;
    }
    (lens, used)
}
