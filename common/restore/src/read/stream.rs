//! Reads the streams of a journal. Their data is in the range entries of its pages and, for the last minutes, in the
//! frames of its stream tail.
//!
//! A *range entry* is a file in a journal page that holds one range of a stream. A *span* is a contiguous range that
//! entries and frames cover together. A *cursor* is opaque data from which the writer resumes reading its source.

mod ahead;
mod filter;
mod records;
mod tail;

pub use records::StreamRecords;
pub use tail::{StreamTail, TailState, read_tail};

use crate::{BlobOpener, Journal, RestoreError, Result, error::stream::StreamError};
use holdfast_core::{
    ErrorKind, HasKind as _, StreamGap, StreamId, StreamPosition, StreamRange, UnixMillis, coalesce_ranges,
    limits::{LISTED_PROBLEMS_MAX, STREAM_ENTRY_MAX, STREAM_FRAME_TARGET},
    stream_gaps,
};
use holdfast_proto::v1;
use holdfast_repo::stream::{Batch, FrameCodec};
use std::sync::Arc;

/// The beginning of a journal's streams that its policy has deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiredRanges {
    /// Everything before this position is deleted, including all earlier streams.
    pub before: StreamPosition,
    /// The time of the last deleted record.
    pub until: UnixMillis,
}

impl ExpiredRanges {
    /// Converts the field of a journal listing.
    pub fn from_wire(wire: Option<v1::ExpiredRanges>) -> Option<Self> {
        let wire = wire?;
        let before = wire.before?;
        Some(Self {
            before: StreamPosition {
                stream: StreamId(before.stream),
                offset: before.offset,
            },
            until: wire.until,
        })
    }
}

/// The streams of one generation of a journal, as they were when it was listed. Cheap to clone.
#[derive(Clone)]
pub struct StreamReader {
    journal: Journal,
    /// Sorted by range.
    parts: Arc<[Part]>,
    spans: Arc<[StreamRange]>,
}

/// A range entry, or a frame of the tail.
#[derive(Clone, Copy)]
struct Part {
    range: StreamRange,
    /// The frame's index in the tail, or `None` for a range entry.
    frame: Option<usize>,
}

impl StreamReader {
    pub fn new(journal: Journal) -> Self {
        let names = journal.range_entries().keys();
        let entries: Vec<StreamRange> = names
            .filter_map(|name| StreamRange::from_entry_name(name))
            .collect();
        let stored = coalesce_ranges(entries.iter().copied());
        let is_stored = |range: &StreamRange| {
            let after =
                stored.partition_point(|span| (span.stream, span.start) <= (range.stream, range.start));
            stored[..after].last().is_some_and(|span| span.covers(range))
        };
        let frames = journal.tail().frames.iter().enumerate();
        let frames = frames.filter(|(_, frame)| !is_stored(&frame.range));
        let mut parts: Vec<Part> = entries
            .iter()
            .map(|&range| Part { range, frame: None })
            .chain(frames.map(|(index, frame)| Part {
                range: frame.range,
                frame: Some(index),
            }))
            .collect();
        parts.sort_by_key(|part| part.range);
        let spans = coalesce_ranges(parts.iter().map(|part| part.range));
        Self {
            journal,
            parts: parts.into(),
            spans: spans.into(),
        }
    }

    /// The journal that contains the streams.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// The contiguous spans of all streams, sorted by stream and offset.
    pub fn spans(&self) -> &[StreamRange] {
        &self.spans
    }

    /// The streams in ascending order.
    pub fn ids(&self) -> Vec<StreamId> {
        let mut ids: Vec<StreamId> = self.spans.iter().map(|span| span.stream).collect();
        ids.dedup();
        ids
    }

    /// The span that contains this position or ends at it.
    pub fn span_at(&self, position: StreamPosition) -> Option<StreamRange> {
        let mut spans = self.spans.iter().copied();
        spans
            .find(|span| span.stream == position.stream && (span.start..=span.end).contains(&position.offset))
    }

    /// The offsets that are missing within each stream.
    pub fn gaps(&self) -> Vec<StreamGap> {
        stream_gaps(&self.spans)
    }

    /// The ranges that are stored in pages, in order.
    pub fn entries(&self) -> impl Iterator<Item = StreamRange> {
        let entries = self.parts.iter().filter(|part| part.frame.is_none());
        entries.map(|part| part.range)
    }

    /// The ranges that the policy has deleted. `None` without a controller, because only the catalog records them.
    pub fn expired(&self) -> Option<ExpiredRanges> {
        self.journal.expired()
    }

    /// Whether the tail was available.
    pub fn tail_state(&self) -> &TailState {
        &self.journal.tail().state
    }

    /// Returns a warning if the newest data may be missing because the tail is damaged, torn or absent. An absent tail
    /// is no problem for a journal without streams.
    pub fn tail_warning(&self) -> Option<String> {
        let (source, tail) = (self.journal.source(), self.journal.tail());
        match &tail.state {
            TailState::Damaged(reason) => Some(format!(
                "the journal tail of {source} is damaged, so its newest data may be missing: {reason}"
            )),
            TailState::Absent if !self.parts.is_empty() => Some(format!(
                "this store has no journal tail of {source}, so the last minutes of its data may be missing; \
                 only a controller's own store contains the tail"
            )),
            TailState::Read if tail.is_torn => Some(format!(
                "the journal tail of {source} ends with an incomplete write, which was skipped; this is \
                 expected if the controller crashed or is still running"
            )),
            TailState::Absent | TailState::Read => None,
        }
    }

    /// The time of the first record of one of the [spans](Self::spans).
    pub async fn first_time(&self, span: &StreamRange) -> Result<UnixMillis> {
        let start = StreamPosition {
            stream: span.stream,
            offset: span.start,
        };
        let missing = move || RestoreError::from(StreamError::NotStored(start));
        let mut parts = self.parts.iter().copied();
        let first = parts.find(|part| part.range.stream == start.stream && part.range.start == start.offset);
        let (this, first) = (self.clone(), first.ok_or_else(missing)?);
        let decode = move |opener: &mut BlobOpener| this.decode(opener, &mut this.codec()?, &first);
        let batch = self.journal.reader().blocking(decode).await?;
        batch.first_time().ok_or_else(missing)
    }

    /// The latest time that a record of `stream` can have, because a later stream existed by then. A record with a later
    /// time was stored while the controllers' date was ahead, and is no evidence of the state at any time.
    pub fn time_limit(&self, stream: StreamId) -> UnixMillis {
        let later = self.parts.iter().filter(|part| part.range.stream > stream);
        later
            .map(|part| part.range.last_time)
            .min()
            .unwrap_or(UnixMillis::MAX)
    }

    /// The records from a position to the end of its stream.
    pub fn read(&self, from: StreamPosition) -> StreamRecords {
        StreamRecords::from_position(self.clone(), from)
    }

    /// The records of a stream between two times, both inclusive.
    pub fn read_times(&self, stream: StreamId, from: UnixMillis, to: UnixMillis) -> StreamRecords {
        StreamRecords::from_time(self.clone(), stream, from).until_time(to)
    }

    /// The last cursor of the newest stream.
    pub async fn last_cursor(&self) -> Result<Option<Vec<u8>>> {
        match self.spans.last() {
            Some(span) => self.cursor_of(span.stream).await,
            None => Ok(None),
        }
    }

    /// The last cursor of a stream. Writers repeat the cursor in every entry, so at most one entry is read.
    pub async fn cursor_of(&self, stream: StreamId) -> Result<Option<Vec<u8>>> {
        let this = self.clone();
        let find = move |opener: &mut BlobOpener| this.cursor_blocking(opener, stream);
        self.journal.reader().blocking(find).await
    }

    /// As [`Self::cursor_of`], on a thread that may block.
    pub fn cursor_blocking(&self, opener: &mut BlobOpener, stream: StreamId) -> Result<Option<Vec<u8>>> {
        let of_stream = self.parts.iter().filter(|part| part.range.stream == stream);
        let mut parts: Vec<&Part> = of_stream.collect();
        parts.sort_by_key(|part| (part.range.end, part.range.last_time));
        let mut codec = self.codec()?;
        for part in parts.into_iter().rev() {
            let batch = self.decode(opener, &mut codec, part)?;
            // A frame may lack the cursor, but a range entry repeats it, so the search ends at the first entry.
            if batch.cursor().is_some() || part.frame.is_none() {
                return Ok(batch.cursor().map(<[u8]>::to_vec));
            }
        }
        Ok(None)
    }

    /// Authenticates the tail and, with `read_data`, decodes every range entry. Returns a bounded list of problems.
    ///
    /// Damaged pages and chunks are not listed, because a [`Verifier`](crate::Verifier) reports them.
    pub async fn verify(&self, read_data: bool) -> Result<Vec<StreamError>> {
        let mut problems = Vec::new();
        if let TailState::Damaged(reason) = self.tail_state() {
            problems.push(StreamError::TailDamaged(reason.clone()));
        }
        let (frames, entries): (Vec<Part>, Vec<Part>) =
            self.parts.iter().partition(|part| part.frame.is_some());
        // One task per entry, so that the caller can cancel in between.
        let mut groups: Vec<Vec<Part>> = Vec::new();
        if read_data {
            groups.extend(entries.into_iter().map(|entry| vec![entry]));
        }
        groups.push(frames);
        for parts in groups {
            let this = self.clone();
            let check = move |opener: &mut BlobOpener| this.check(opener, &parts);
            problems.extend(self.journal.reader().blocking(check).await?);
            problems.truncate(LISTED_PROBLEMS_MAX);
        }
        Ok(problems)
    }

    /// Decodes `parts` and returns the stream errors. Damaged or missing chunks are ignored, as `verify` explains.
    fn check(&self, opener: &mut BlobOpener, parts: &[Part]) -> Result<Vec<StreamError>> {
        let (mut codec, mut problems) = (self.codec()?, Vec::new());
        for part in parts {
            match self.decode(opener, &mut codec, part) {
                Ok(_) => {}
                Err(RestoreError::Stream(error)) if problems.len() < LISTED_PROBLEMS_MAX => {
                    problems.push(error)
                }
                Err(error) if error.is_local() => {}
                Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(problems)
    }

    /// Decodes the part at `index`, and merges consecutive frames into it. Returns the batch and the number of parts
    /// that it covers.
    fn load(&self, opener: &mut BlobOpener, index: usize) -> Result<(Batch, usize)> {
        let (mut codec, first) = (self.codec()?, &self.parts[index]);
        let (mut batch, mut count) = (self.decode(opener, &mut codec, first)?, 1);
        for part in &self.parts[index + 1..] {
            let is_mergeable =
                first.frame.is_some() && part.frame.is_some() && part.range.follows(&batch.range());
            if !is_mergeable || batch.encoded_len() >= STREAM_FRAME_TARGET {
                break;
            }
            // A frame that fails here is reported when reading reaches it.
            let next = self.decode(opener, &mut codec, part);
            if !next.is_ok_and(|next| batch.append(&next).is_ok()) {
                break;
            }
            count += 1;
        }
        Ok((batch, count))
    }

    fn decode(&self, opener: &mut BlobOpener, codec: &mut FrameCodec, part: &Part) -> Result<Batch> {
        let range = part.range;
        let decoded = match part.frame {
            Some(index) => codec.open(&self.journal.tail().frames[index]),
            None => {
                let bytes = self.journal.read(opener, &range.entry_name(), STREAM_ENTRY_MAX)?;
                Batch::decode_entry(&range, &bytes)
            }
        };
        decoded.map_err(|reason| StreamError::Damaged { range, reason }.into())
    }

    fn codec(&self) -> Result<FrameCodec> {
        let keys = Arc::clone(self.journal.reader().keys());
        Ok(FrameCodec::new(
            keys,
            self.journal.source(),
            self.journal.tail().generation,
        )?)
    }
}

impl std::fmt::Debug for StreamReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "StreamReader({}, {} spans)",
            self.journal.source(),
            self.spans.len()
        )
    }
}
