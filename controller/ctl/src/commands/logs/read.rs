//! Reads a time range of a log source, one journal page at a time, and reports its gaps on standard error.
//!
//! A *gap* is a period from which lines may be missing.

use crate::output::short_time;
use futures::future::join;
use holdfast_core::{
    ErrorKind, Fault, HasKind as _, Result, StreamId, StreamRange, UnixMillis, fault::unsupported, message,
    now, unix_millis,
};
use holdfast_driver_logs::restore::PathFilter;
use holdfast_logs::{Event, events, journald};
use holdfast_repo::stream::Batch;
use holdfast_restore::{RestoreError, StreamError, StreamReader, shown};

/// A note is printed if the stored data ends more than this long ago.
const STALE_MS: u64 = 60_000;

/// The lines to read. Both times are inclusive.
#[derive(Clone)]
pub(super) struct Query {
    pub since: UnixMillis,
    pub until: UnixMillis,
    /// An empty filter selects every log.
    pub files: PathFilter,
}

impl Query {
    fn selects(&self, log: &[u8]) -> bool {
        self.files.is_empty() || self.files.matches(log)
    }

    /// Whether a range entry with this summary may have selected lines, or gaps or pauses that are reported.
    fn needs(&self, range: StreamRange, summary: &[u8]) -> bool {
        // The first record beyond the range ends the read, whichever log it belongs to.
        range.last_time > self.until
            || events(summary).any(|event| match event {
                Ok(Event::Data { log, .. }) => self.selects(log),
                Ok(Event::Resumed { since }) => since < self.since,
                _ => true,
            })
    }
}

/// Receives the selected data in the order in which it was stored.
pub(super) trait Sink {
    fn data(&mut self, log: &[u8], time: UnixMillis, data: &[u8]) -> Result<()>;
    fn journal_entry(&mut self, time: UnixMillis, entry: &[u8]) -> Result<()>;
    /// Reports a gap, warning or note.
    fn message(&mut self, text: std::fmt::Arguments<'_>) {
        message(text);
    }
}

/// Passes the selected data to `sink`. Returns the number of gaps.
pub(super) async fn run(journals: &[StreamReader], query: &Query, sink: &mut dyn Sink) -> Result<u64> {
    let mut reader = RangeReader {
        query,
        sink,
        gaps: 0,
        has_matched: false,
    };
    for journal in journals {
        for stream in journal.ids() {
            reader.read_stream(journal, stream).await?;
        }
    }
    let last_spans = journals.iter().filter_map(|journal| journal.spans().last());
    let end = last_spans.map(|span| span.last_time).max();
    if end.is_none_or(|end| end < query.until)
        && let Some(warning) = journals.last().and_then(StreamReader::tail_warning)
    {
        reader.sink.message(format_args!("warning: {warning}"));
    }
    match end {
        None => reader
            .sink
            .message(format_args!("note: nothing has been stored yet")),
        Some(end) if end < query.until && end + STALE_MS < unix_millis(now()) => {
            reader
                .sink
                .message(format_args!("note: the stored data ends at {}", short_time(end)));
        }
        Some(_) if !reader.has_matched && !query.files.is_empty() => {
            reader.sink.message(format_args!(
                "note: no log that matches the pattern has lines in this range"
            ));
        }
        Some(_) => {}
    }
    Ok(reader.gaps)
}

struct RangeReader<'a> {
    query: &'a Query,
    sink: &'a mut dyn Sink,
    gaps: u64,
    /// Whether any data was passed to the sink.
    has_matched: bool,
}

impl RangeReader<'_> {
    async fn read_stream(&mut self, journal: &StreamReader, stream: StreamId) -> Result<()> {
        let Query { since, until, .. } = *self.query;
        // A stream whose stored data does not begin at offset 0 lacks its first lines. Expiry that the journal records
        // is reported by the read below.
        let first = journal.spans().iter().find(|span| span.stream == stream);
        if let Some(first) = first
            && first.start > 0
            && journal.expired().is_none()
            && let Ok(time) = journal.first_time(first).await
            && since < time
        {
            self.report_missing_start(&format!(
                "lines before {} have expired or are not in this store",
                short_time(time)
            ));
        }
        // Records that were stored while the controllers' date was ahead get the time at which the next stream began.
        let mut limit = journal.time_limit(stream);
        if let Some(next) = journal.spans().iter().find(|span| span.stream > stream) {
            limit = limit.min(journal.first_time(next).await.unwrap_or(limit));
        }
        if limit < since {
            return Ok(());
        }
        let mut records = journal.read_times(stream, since, UnixMillis::MAX);
        if !self.query.files.is_empty() {
            let query = self.query.clone();
            records = records.only_entries(move |range, summary| query.needs(range, summary));
        }
        let mut next = records.next().await;
        loop {
            match next {
                Ok(None) => return Ok(()),
                Ok(Some(batch)) if batch.range().last_time.min(limit) > until => {
                    return self.process_batch(&batch, limit);
                }
                Ok(Some(batch)) => {
                    // `join` polls in order, so another thread decodes the next batch while this one is processed.
                    let process = async { self.process_batch(&batch, limit) };
                    let processed;
                    (next, processed) = join(records.next(), process).await;
                    processed?;
                    continue;
                }
                Err(RestoreError::Stream(error @ StreamError::Expired(_))) => {
                    self.report_missing_start(&error.to_string())
                }
                Err(RestoreError::Stream(StreamError::Gap(gap))) => {
                    self.report_gap(&format!("stored data after {} is missing", short_time(gap.after)));
                }
                Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                    self.report_gap(&error.to_string());
                    records.skip_unreadable();
                }
                Err(error) => return Err(Fault::from(error)),
            }
            next = records.next().await;
        }
    }

    /// Processes the records of a batch up to the end of the range. Their times are lowered to `limit`.
    fn process_batch(&mut self, batch: &Batch, limit: UnixMillis) -> Result<()> {
        let until = self.query.until;
        for record in batch.records() {
            let time = record.time.min(limit);
            if record.time > limit && limit > until {
                self.report_gap(&format!(
                    "some lines were stored while the controllers' date was wrong; they have the time {}",
                    short_time(limit)
                ));
            }
            self.process_record(time, record.bytes)?;
            // Stop only after processing the first record beyond the range. That record shows whether the agent was
            // paused, or lost lines, at the end of the range.
            if time > until {
                break;
            }
        }
        Ok(())
    }

    /// Passes the selected data of one stream record to the sink, and reports the gaps and pauses in it.
    fn process_record(&mut self, time: UnixMillis, record: &[u8]) -> Result<()> {
        let query = self.query;
        let is_in_range = time <= query.until;
        for event in events(record) {
            match event.map_err(|error| unsupported(error.to_string()))? {
                Event::Data { log, bytes } if is_in_range && query.selects(log) => {
                    self.has_matched = true;
                    self.sink.data(log, time, bytes)?;
                }
                Event::Journal(entry) if is_in_range && query.selects(journald::NAME) => {
                    self.has_matched = true;
                    self.sink.journal_entry(time, entry)?;
                }
                Event::Gap { log, reason, since } if since <= query.until && query.selects(log) => {
                    let period = match since {
                        0 => format!("before {}", short_time(time)),
                        since => format!("between {} and {}", short_time(since), short_time(time)),
                    };
                    let text = format!("{}, {period}: {}", shown(log), reason.description());
                    if reason.is_loss() {
                        self.report_gap(&text);
                    } else {
                        self.sink.message(format_args!("note: {text}"));
                    }
                }
                // Report a pause only if it spans the start or the end of the range, where it moves lines into or out
                // of the range.
                Event::Resumed { since } if since <= query.until && (!is_in_range || since < query.since) => {
                    let (from, to) = (short_time(since), short_time(time));
                    self.sink.message(format_args!(
                        "note: the agent was not reading from {from} to {to}; lines written meanwhile have times from {to} on"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reports missing lines at the start of a stream. They count as a gap only if the query has a start time.
    fn report_missing_start(&mut self, text: &str) {
        if self.query.since == 0 {
            self.sink.message(format_args!("note: {text}"));
        } else {
            self.report_gap(text);
        }
    }

    fn report_gap(&mut self, text: &str) {
        self.gaps += 1;
        self.sink.message(format_args!("gap: {text}"));
    }
}
