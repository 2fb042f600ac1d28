//! Buffers a stream writer's records from `append` until they are stored in a page, and decides when to send and seal
//! them. It does no I/O.
//!
//! Records are sent in *frames* to the controllers, which hold them in the *stream tail* until the writer *seals* them
//! into a journal page. In the buffer they pass through three stages: the open frame, closed frames that are not
//! acknowledged yet, and *chunks*, which here are merged acknowledged frames. Only chunks go into pages, so a page
//! never contains anything that a later writer could have missed in the stream tail.
//!
//! A *cursor* is opaque data with which the source's reader resumes after a record.

use super::records::Records;
use holdfast_core::{
    Fault, Result, StreamPosition, StreamRange, UnixMillis, fault,
    limits::{
        JOURNAL_PAGE_FILES, STREAM_CURSOR_MAX, STREAM_ENTRY_TARGET, STREAM_FRAME_TARGET, STREAM_RECORD_MAX,
    },
};
use holdfast_repo::stream::{Batch, CompressedRecord};
use std::{collections::VecDeque, sync::Arc};

/// Maximum number of frames that are sent but not acknowledged.
pub(super) const FRAMES_IN_FLIGHT: usize = 8;
/// The buffered size at which a WAL stream is sealed into a page. It is twice the default segment size, because the
/// next segment arrives while one is archived, whose records are then discarded.
const WAL_PAGE_THRESHOLD: usize = 32 << 20;
/// How many bytes are accepted beyond the threshold while a page is being stored.
const HEADROOM: usize = 4 << 20;
/// Acknowledged frames are merged up to this size, which drops their intermediate cursors.
const CHUNK_TARGET: usize = 512 << 10;
/// A page is sealed when its frames occupy this much of the stream tail, which is half of the tail's limit.
const TAIL_THRESHOLD: usize = holdfast_core::limits::STREAM_TAIL_MAX / 2;
/// An upper bound on the bytes that the stream tail stores in addition to each frame.
const FRAME_OVERHEAD: usize = 128;
/// A buffer that holds only heartbeats and cursors is sealed after this many page intervals.
const IDLE_INTERVALS: u64 = 8;

/// Returns the key by which frames and range entries are ordered in a journal.
pub(super) fn order(range: &StreamRange) -> (StreamPosition, UnixMillis) {
    (range.end_position(), range.last_time)
}

/// Contiguous acknowledged records, with the cursor at their end.
struct Chunk {
    records: Records,
    /// The space that these frames occupy in the stream tail.
    tail_bytes: usize,
    /// When the records are due to be stored in a page.
    seal_at: UnixMillis,
}

pub(super) struct Buffer {
    is_wal: bool,
    /// How long acknowledged records may wait before they are stored in a page.
    interval_ms: u64,
    end: Option<StreamPosition>,
    last_time: UnixMillis,
    /// The frame to which records are being appended.
    open_frame: Option<Batch>,
    unacknowledged: VecDeque<Arc<Records>>,
    /// How many frames at the front of `unacknowledged` were sent in the current `AppendStream` call.
    in_flight: usize,
    /// How many frames were acknowledged in total.
    acknowledged: u64,
    /// The last acknowledged frame.
    durable: Option<StreamRange>,
    /// The cursor at the end of `durable`.
    cursor: Vec<u8>,
    chunks: VecDeque<Chunk>,
    /// The size of the page that is being stored.
    page_bytes: usize,
    /// The most recent contiguous range of archived WAL segments.
    archived: Option<StreamRange>,
    is_closing: bool,
}

impl Buffer {
    pub fn new(is_wal: bool, interval_ms: u64) -> Self {
        Self {
            is_wal,
            interval_ms,
            end: None,
            last_time: 0,
            open_frame: None,
            unacknowledged: VecDeque::new(),
            in_flight: 0,
            acknowledged: 0,
            durable: None,
            cursor: Vec::new(),
            chunks: VecDeque::new(),
            page_bytes: 0,
            archived: None,
            is_closing: false,
        }
    }

    /// Starts after the journal's last range entry.
    pub fn start_after(&mut self, entry: StreamRange, cursor: Vec<u8>) {
        (self.end, self.last_time) = (Some(entry.end_position()), entry.last_time);
        (self.durable, self.cursor) = (Some(entry), cursor);
    }

    /// Takes over a frame from the previous writer's stream tail, unless it is a duplicate or already in a page. The
    /// page interval counts from `last_page_at`, so that a follower task that keeps restarting does not store a page
    /// each time.
    pub fn adopt(&mut self, frame: Batch, last_page_at: UnixMillis) -> Result<()> {
        let range = frame.range();
        if self
            .durable
            .is_some_and(|durable| order(&range) <= order(&durable))
        {
            return Ok(());
        }
        (self.end, self.last_time) = (Some(range.end_position()), self.last_time.max(range.last_time));
        self.add_acknowledged(Records::Plain(frame), last_page_at)
    }

    /// The time of the last record. Later records get at least this time.
    pub fn last_time(&self) -> UnixMillis {
        self.last_time
    }

    /// Lets later records have times from `time` on, because the last ones have a wrong date.
    pub fn reset_time(&mut self, time: UnixMillis) {
        self.last_time = time;
    }

    /// The end of the appended records.
    pub fn end(&self) -> Option<StreamPosition> {
        self.end
    }

    /// The last acknowledged frame.
    pub fn durable(&self) -> Option<StreamRange> {
        self.durable
    }

    /// The cursor at the end of [`Self::durable`].
    pub fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    /// Stream bytes that are not acknowledged yet.
    pub fn lag(&self) -> u64 {
        let closed = self.unacknowledged.iter().map(|frame| frame.range());
        let open = self.open_frame.iter().map(Batch::range);
        closed.chain(open).map(|range| range.len()).sum()
    }

    /// Whether appends must wait. A full buffer always frees up once its frames are acknowledged and the due pages are
    /// stored.
    pub fn is_full(&self) -> bool {
        self.held_len() >= self.page_threshold() + HEADROOM
    }

    /// The bytes of memory that the records occupy.
    pub fn held_len(&self) -> usize {
        let closed: usize = self.unacknowledged.iter().map(|frame| frame.held_len()).sum();
        let open = self.open_frame.as_ref().map_or(0, Batch::encoded_len);
        closed + open + self.chunk_bytes() + self.page_bytes
    }

    /// Starts a new stream or skips forward to `position`. Fails if `position` is before the current end.
    pub fn switch(&mut self, position: StreamPosition, time: UnixMillis, cursor: &[u8]) -> Result<()> {
        if let Some(end) = self.end.filter(|end| position < *end) {
            return Err(fault::invalid(format!(
                "cannot continue at offset {} of stream {}, because the journal already reaches offset {} of stream {}",
                position.offset, position.stream, end.offset, end.stream
            )));
        }
        self.close_frame();
        self.push(position, time, &[], Some(cursor)).map(drop)
    }

    /// Adds a record and the cursor after it to the same frame.
    pub fn append(
        &mut self,
        time: UnixMillis,
        bytes: &[u8],
        cursor: Option<&[u8]>,
    ) -> Result<StreamPosition> {
        let Some(end) = self.end else {
            return Err(not_started());
        };
        if bytes.is_empty() && cursor.is_none() && time <= self.last_time {
            return Ok(end);
        }
        self.push(end, time, bytes, cursor)
    }

    /// Adds a record of `len` bytes as a frame of its own.
    pub fn append_compressed(
        &mut self,
        time: UnixMillis,
        len: usize,
        compressed: Vec<u8>,
        cursor: &[u8],
    ) -> Result<()> {
        let Some(end) = self.end else {
            return Err(not_started());
        };
        let range = StreamRange {
            stream: end.stream,
            start: end.offset,
            end: end.offset.saturating_add(len as u64),
            last_time: time.max(self.last_time),
        };
        if len > STREAM_RECORD_MAX || cursor.len() > STREAM_CURSOR_MAX || !range.is_valid() {
            return Err(fault::internal("a compressed record is out of range"));
        }
        self.close_frame();
        let record = CompressedRecord {
            range,
            cursor: cursor.to_vec(),
            compressed,
        };
        self.unacknowledged
            .push_back(Arc::new(Records::Compressed(record)));
        (self.end, self.last_time) = (Some(range.end_position()), range.last_time);
        Ok(())
    }

    fn push(
        &mut self,
        at: StreamPosition,
        time: UnixMillis,
        bytes: &[u8],
        cursor: Option<&[u8]>,
    ) -> Result<StreamPosition> {
        if cursor.is_some_and(|cursor| cursor.len() > STREAM_CURSOR_MAX) {
            return Err(fault::invalid(format!(
                "a stream cursor must not exceed {STREAM_CURSOR_MAX} bytes"
            )));
        }
        // An empty frame ends at the same position as its predecessor. It needs a later time, or it would be discarded
        // as a duplicate.
        let is_empty_frame = bytes.is_empty() && self.open_frame.is_none();
        let time = time.max(self.last_time + u64::from(is_empty_frame));
        let mut frame = self
            .open_frame
            .take()
            .unwrap_or_else(|| Batch::new(at.stream, at.offset));
        let pushed = frame.push(time, bytes);
        let pushed = pushed.and_then(|()| cursor.map_or(Ok(()), |cursor| frame.set_cursor(cursor)));
        let (end, len) = (frame.range().end_position(), frame.encoded_len());
        // Put the frame back before returning an error, so that its earlier records are not lost.
        self.open_frame = (!frame.is_empty()).then_some(frame);
        pushed?;
        (self.end, self.last_time) = (Some(end), time);
        if len >= STREAM_FRAME_TARGET {
            self.close_frame();
        }
        Ok(end)
    }

    /// Closes the open frame, and returns the total number of frames so far. Everything appended is durable once
    /// [`Self::acknowledged`] reaches that number.
    pub fn close_frame(&mut self) -> u64 {
        let closed = self.open_frame.take().map(Records::Plain);
        self.unacknowledged.extend(closed.map(Arc::new));
        self.acknowledged + self.unacknowledged.len() as u64
    }

    /// How many frames were acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub fn has_unsent_frame(&self) -> bool {
        self.in_flight < self.unacknowledged.len()
    }

    pub fn is_awaiting_acknowledgement(&self) -> bool {
        self.in_flight > 0
    }

    /// Returns the next frame to send, unless too many are in flight. With `flush`, the open frame is closed and sent
    /// after the others, without waiting for their acknowledgement.
    pub fn next_frame(&mut self, flush: bool) -> Option<Arc<Records>> {
        if self.in_flight >= FRAMES_IN_FLIGHT {
            return None;
        }
        if flush && !self.has_unsent_frame() {
            self.close_frame();
        }
        let frame = Arc::clone(self.unacknowledged.get(self.in_flight)?);
        self.in_flight += 1;
        Some(frame)
    }

    /// Records that the oldest `count` frames in flight have become durable.
    pub fn acknowledge(&mut self, count: u64, now: UnixMillis) -> Result<()> {
        if count > self.in_flight as u64 {
            return Err(fault::internal(
                "the controllers acknowledged frames that were not sent",
            ));
        }
        for _ in 0..count {
            if let Some(frame) = self.unacknowledged.pop_front() {
                self.in_flight -= 1;
                self.acknowledged += 1;
                self.add_acknowledged(Arc::unwrap_or_clone(frame), now)?;
            }
        }
        Ok(())
    }

    /// Prepares to send the unacknowledged frames again after a reconnection. Returns false if the journal, which ends
    /// at `journal_end`, has been continued by another writer or has lost acknowledged records.
    pub fn resend(&mut self, journal_end: Option<StreamPosition>) -> bool {
        self.in_flight = 0;
        // `journal_end` ignores archived WAL segments. It may therefore be behind the acknowledged position if those
        // segments cover all acknowledged records.
        let is_archived = self.is_wal && self.chunks.iter().all(|chunk| chunk.records.range().is_empty());
        let durable = self.durable.map(|range| range.end_position());
        let has_no_foreign_records = journal_end <= self.end;
        let has_acknowledged_records = journal_end >= durable || is_archived;
        has_no_foreign_records && has_acknowledged_records
    }

    /// Records an acknowledged frame and merges it into the chunks, unless an archived WAL segment covers it.
    fn add_acknowledged(&mut self, mut frame: Records, now: UnixMillis) -> Result<()> {
        let range = frame.range();
        match frame.cursor() {
            Some(cursor) => cursor.clone_into(&mut self.cursor),
            // A frame without a cursor inherits the previous cursor only if it is contiguous.
            None if self.durable.is_some_and(|durable| range.follows(&durable)) => {}
            None => self.cursor.clear(),
        }
        self.durable = Some(range);
        if is_covered(self.archived, &range) {
            return Ok(());
        }
        let intervals = if range.is_empty() { IDLE_INTERVALS } else { 1 };
        let seal_at = now.saturating_add(self.interval_ms.saturating_mul(intervals));
        let tail_bytes = frame.held_len() + FRAME_OVERHEAD;
        if let Records::Plain(next) = &mut frame {
            if let Some(last) = self.chunks.back_mut()
                && let Records::Plain(batch) = &mut last.records
                && batch.encoded_len() < CHUNK_TARGET
                && range.follows(&batch.range())
            {
                batch.append(next)?;
                last.tail_bytes += tail_bytes;
                last.seal_at = last.seal_at.min(seal_at);
                return Ok(());
            }
            next.set_cursor(&self.cursor)?;
        }
        self.chunks.push_back(Chunk {
            records: frame,
            tail_bytes,
            seal_at,
        });
        Ok(())
    }

    /// Discards the records that an archived WAL segment covers, including those that are acknowledged later.
    pub fn cover(&mut self, segment: StreamRange) {
        // Extend the archived range if the segment is adjacent to it, and otherwise start a new range.
        let adjacent = self.archived.filter(|range| segment.follows(range));
        let archived = Some(StreamRange {
            start: adjacent.map_or(segment.start, |range| range.start),
            ..segment
        });
        self.archived = archived;
        self.chunks
            .retain(|chunk| !is_covered(archived, &chunk.records.range()));
    }

    /// Makes every acknowledged record due for a page.
    pub fn begin_closing(&mut self) {
        self.is_closing = true;
    }

    /// Whether every acknowledged record is in a stored page.
    pub fn is_sealed(&self) -> bool {
        self.chunks.is_empty() && self.page_bytes == 0
    }

    pub fn is_page_due(&self, now: UnixMillis) -> bool {
        let tail_bytes: usize = self.chunks.iter().map(|chunk| chunk.tail_bytes).sum();
        self.chunks
            .iter()
            .any(|chunk| self.is_closing || chunk.seal_at <= now)
            || self.chunk_bytes() >= self.page_threshold()
            || tail_bytes >= TAIL_THRESHOLD
    }

    /// Removes and returns the chunks of the next page, if one is due. They count against the memory limit until
    /// [`Self::page_stored`].
    pub fn take_page(&mut self, now: UnixMillis) -> Option<Vec<Records>> {
        if !self.is_page_due(now) {
            return None;
        }
        // Contiguous chunks become one range entry, that is, one file of the page.
        let (mut page, mut entry_count) = (Vec::<Records>::new(), 0);
        while self.page_bytes < STREAM_ENTRY_TARGET
            && entry_count < JOURNAL_PAGE_FILES
            && let Some(Chunk { records, .. }) = self.chunks.pop_front()
        {
            let continues = page
                .last()
                .is_some_and(|last| records.range().follows(&last.range()));
            if !continues {
                entry_count += 1;
            }
            self.page_bytes += records.plain_len();
            page.push(records);
        }
        Some(page)
    }

    pub fn page_stored(&mut self) {
        self.page_bytes = 0;
    }

    fn chunk_bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.records.held_len()).sum()
    }

    fn page_threshold(&self) -> usize {
        if self.is_wal {
            WAL_PAGE_THRESHOLD
        } else {
            STREAM_ENTRY_TARGET
        }
    }
}

/// Merges the contiguous chunks of a page into range entries.
pub(super) fn entries(page: Vec<Records>) -> Result<Vec<Batch>> {
    let mut entries: Vec<Batch> = Vec::new();
    for records in page {
        let chunk = records.into_batch()?;
        match entries.last_mut() {
            Some(last) if chunk.range().follows(&last.range()) => last.append(&chunk)?,
            _ => entries.push(chunk),
        }
    }
    Ok(entries)
}

fn not_started() -> Fault {
    fault::internal("a record was appended before a stream was started")
}

/// Whether the archived range contains `range`. A heartbeat at the very end of the archived range is not covered,
/// because it adds information: nothing more was written until its time.
fn is_covered(archived: Option<StreamRange>, range: &StreamRange) -> bool {
    archived.is_some_and(|archived| {
        archived.stream == range.stream
            && (archived.start..archived.end).contains(&range.start)
            && range.end <= archived.end
    })
}

#[cfg(test)]
mod tests;
