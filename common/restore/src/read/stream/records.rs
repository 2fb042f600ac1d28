//! Iterates over the records of one stream, removing overlaps and reporting gaps.

use super::{StreamReader, TailState, ahead::EntriesAhead, filter::EntryFilter};
use crate::{BlobOpener, Result, error::stream::StreamError};
use holdfast_core::{StreamGap, StreamId, StreamPosition, StreamRange, UnixMillis, limits::STREAM_ENTRY_MAX};
use holdfast_repo::stream::Batch;
use parking_lot::Mutex;
use std::sync::Arc;

/// The records of one stream in order, one range entry or a few frames at a time.
#[derive(Clone)]
pub struct StreamRecords {
    reader: StreamReader,
    stream: StreamId,
    /// The index of the next part to read.
    index: usize,
    /// The next byte to return.
    offset: u64,
    /// The time of the last record that was returned or skipped.
    time: Option<UnixMillis>,
    from_time: UnixMillis,
    until_time: UnixMillis,
    until_offset: u64,
    /// An error that the first call of `next` returns.
    pending_error: Option<StreamError>,
    is_finished: bool,
    /// Shared with the clone that [`Self::next`] advances.
    ahead: Arc<Mutex<EntriesAhead>>,
    /// Shared in the same way.
    filter: Option<Arc<Mutex<EntryFilter>>>,
}

impl StreamRecords {
    pub(super) fn from_position(reader: StreamReader, from: StreamPosition) -> Self {
        let spans = || reader.spans.iter().filter(|span| span.stream == from.stream);
        let is_inside =
            spans().any(|span| span.start <= from.offset) && spans().any(|span| span.end >= from.offset);
        let expired = reader.expired().filter(|expired| from < expired.before);
        let pending_error = if is_inside {
            None
        } else if let Some(expired) = expired {
            Some(StreamError::Expired(expired.until))
        } else {
            Some(StreamError::NotStored(from))
        };
        Self {
            index: reader
                .parts
                .partition_point(|part| part.range.stream < from.stream),
            reader,
            stream: from.stream,
            offset: from.offset,
            time: None,
            from_time: 0,
            until_time: UnixMillis::MAX,
            until_offset: u64::MAX,
            pending_error,
            is_finished: !is_inside,
            ahead: Arc::default(),
            filter: None,
        }
    }

    pub(super) fn from_time(reader: StreamReader, stream: StreamId, from_time: UnixMillis) -> Self {
        let first = reader.spans.iter().find(|span| span.stream == stream);
        let offset = first.map_or(0, |span| span.start);
        let expired = reader.expired();
        let expired = expired.filter(|expired| stream <= expired.before.stream && from_time <= expired.until);
        let mut this = Self::from_position(reader, StreamPosition { stream, offset });
        this.from_time = from_time;
        if let Some(expired) = expired {
            this.pending_error = Some(StreamError::Expired(expired.until));
        }
        this
    }

    /// Stops at this offset, if necessary within a record.
    #[must_use]
    pub fn until_offset(mut self, end: u64) -> Self {
        self.until_offset = end;
        self
    }

    /// Stops after the last record with this time or an earlier one.
    #[must_use]
    pub fn until_time(mut self, time: UnixMillis) -> Self {
        self.until_time = time;
        self
    }

    /// Skips the range entries whose range and summary `is_needed` rejects, without fetching their content. Entries
    /// without a summary, and frames, are still read.
    #[must_use]
    pub fn only_entries(mut self, is_needed: impl Fn(StreamRange, &[u8]) -> bool + Send + 'static) -> Self {
        self.filter = Some(Arc::new(Mutex::new(EntryFilter::new(Box::new(is_needed)))));
        self
    }

    /// The next records, including heartbeats. `None` means that a limit or the end of the stream was reached.
    ///
    /// # Errors
    /// After [`StreamError::Gap`] or [`StreamError::Expired`], the next call continues with the data that exists. An error in
    /// reading an entry or a frame is repeated until [`Self::skip_unreadable`] is called.
    pub async fn next(&mut self) -> Result<Option<Batch>> {
        let (mut this, chunk_reader) = (self.clone(), self.reader.journal.reader().clone());
        let step = move |opener: &mut BlobOpener| {
            let outcome = this.next_blocking(opener);
            Ok((this, outcome))
        };
        let (advanced, outcome) = chunk_reader.blocking(step).await?;
        *self = advanced;
        outcome
    }

    /// As [`Self::next`], on a thread that may block.
    pub fn next_blocking(&mut self, opener: &mut BlobOpener) -> Result<Option<Batch>> {
        if let Some(error) = self.pending_error.take() {
            return Err(error.into());
        }
        while !self.is_finished && self.offset < self.until_offset && self.time <= Some(self.until_time) {
            let next = self.reader.parts.get(self.index).map(|part| part.range);
            let Some(range) = next.filter(|range| range.stream == self.stream) else {
                self.is_finished = true;
                return self.check_end().map(|()| None);
            };
            let is_already_returned = (range.end, Some(range.last_time)) <= (self.offset, self.time);
            if is_already_returned || range.last_time < self.from_time {
                self.pass(range);
                self.index += 1;
            } else if range.start > self.offset {
                self.cross_gap(opener, range.start)?;
            } else if self.is_skipped(range) {
                self.pass(range);
                self.index += 1;
            } else {
                let (batch, part_count) = self.load(opener, range)?;
                self.index += part_count;
                if self.selects_all(&batch) {
                    self.pass(batch.range());
                    return Ok(Some(batch));
                }
                if let Some(selected) = self.select(&batch)? {
                    return Ok(Some(selected));
                }
            }
        }
        Ok(None)
    }

    /// Gives up on the entry or frame that could not be read. The next call reports its offsets as a gap if data follows it.
    pub fn skip_unreadable(&mut self) {
        self.index += 1;
    }

    /// Whether the filter skips the next part, which has this range.
    fn is_skipped(&self, range: StreamRange) -> bool {
        self.filter.as_ref().is_some_and(|filter| {
            let mut filter = filter.lock();
            filter.check_ahead(&self.reader, self.index);
            filter.skipped.contains(&range)
        })
    }

    /// Like [`StreamReader::load`] for the next part, which has this range, and reads ahead.
    fn load(&self, opener: &mut BlobOpener, range: StreamRange) -> Result<(Batch, usize)> {
        let journal = &self.reader.journal;
        let fetch = if self.reader.parts[self.index].frame.is_none() {
            self.ahead.lock().advance(journal, range, self.later_entries())
        } else {
            None
        };
        let Some(fetch) = fetch else {
            return self.reader.load(opener, self.index);
        };
        let bytes = fetch.wait(journal.reader())?.read(STREAM_ENTRY_MAX)?;
        let batch =
            Batch::decode_entry(&range, &bytes).map_err(|reason| StreamError::Damaged { range, reason })?;
        Ok((batch, 1))
    }

    /// The range entries after the next part that may have records within the limits, and that the filter has accepted.
    fn later_entries(&self) -> impl Iterator<Item = StreamRange> {
        let filter = self.filter.as_deref();
        let end = filter.map_or(self.reader.parts.len(), |filter| filter.lock().checked_end);
        let neighbours = self.reader.parts[self.index..end].windows(2);
        let within = neighbours.take_while(|pair| {
            pair[0].range.last_time <= self.until_time
                && pair[1].range.stream == self.stream
                && pair[1].range.start < self.until_offset
        });
        within
            .filter(|pair| pair[1].frame.is_none())
            .map(|pair| pair[1].range)
            .filter(move |range| filter.is_none_or(|filter| !filter.lock().skipped.contains(range)))
    }

    /// Moves the offset and the time to the end of `range`, unless they are beyond it.
    fn pass(&mut self, range: StreamRange) {
        self.offset = self.offset.max(range.end);
        self.time = self.time.max(Some(range.last_time));
    }

    fn has_reached_until_time(&self) -> bool {
        self.time >= Some(self.until_time)
    }

    /// Skips the gap from the current offset to `end`. Fails if the gap may contain requested records.
    fn cross_gap(&mut self, opener: &mut BlobOpener, end: u64) -> Result<()> {
        if self.has_reached_until_time() {
            self.is_finished = true;
            return Ok(());
        }
        let gap = StreamGap {
            stream: self.stream,
            start: self.offset,
            end,
            after: self.time.unwrap_or(0),
        };
        self.offset = end;
        // The gap is irrelevant if the data resumes before the requested time.
        if gap.after < self.from_time {
            let resumed = self.reader.load(opener, self.index).ok();
            let resumed_at = resumed.and_then(|(batch, _)| batch.first_time());
            if resumed_at.is_some_and(|time| time < self.from_time) {
                return Ok(());
            }
        }
        Err(StreamError::Gap(gap).into())
    }

    /// Fails if the stream may continue in a lost part of the tail. Pages are stored in order, so a stream is complete
    /// once a later stream has a range entry.
    fn check_end(&self) -> Result<()> {
        match self.reader.tail_state() {
            TailState::Damaged(reason)
                if !self.has_reached_until_time()
                    && self.reader.entries().all(|entry| entry.stream <= self.stream) =>
            {
                Err(StreamError::TailDamaged(reason.clone()).into())
            }
            _ => Ok(()),
        }
    }

    /// Whether [`Self::select`] would return a copy of the complete batch.
    fn selects_all(&self, batch: &Batch) -> bool {
        let range = batch.range();
        let mut time = self.time;
        range.start == self.offset
            && range.end < self.until_offset
            && range.last_time <= self.until_time
            && batch.records().all(|record| {
                let is_new = !record.bytes.is_empty() || Some(record.time) > time;
                time = time.max(Some(record.time));
                is_new && record.time >= self.from_time
            })
    }

    /// Advances past a batch that starts at or before the current offset, and returns its new records within the limits.
    fn select(&mut self, batch: &Batch) -> Result<Option<Batch>> {
        let mut selected: Option<Batch> = None;
        for record in batch.records() {
            let end = record.offset + record.bytes.len() as u64;
            // A heartbeat has no bytes, so only its time shows whether it was already returned.
            let is_new_heartbeat = record.offset == self.offset && Some(record.time) > self.time;
            if end <= self.offset && !is_new_heartbeat {
                continue;
            }
            if record.time > self.until_time || self.offset >= self.until_offset {
                self.is_finished = true;
                return Ok(selected);
            }
            let (start, end) = (self.offset, end.min(self.until_offset));
            (self.offset, self.time) = (end, self.time.max(Some(record.time)));
            if record.time >= self.from_time {
                let bytes = &record.bytes[(start - record.offset) as usize..(end - record.offset) as usize];
                let out = selected.get_or_insert_with(|| Batch::new(self.stream, start));
                out.push(record.time, bytes)?;
            }
        }
        if let (Some(out), Some(cursor)) = (&mut selected, batch.cursor())
            && self.offset == batch.range().end
        {
            out.set_cursor(cursor)?;
        }
        Ok(selected)
    }
}
