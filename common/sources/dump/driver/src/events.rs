//! Finds drops, truncations and mass changes in the logical stream. The position of an event is that of its commit.

pub(crate) mod tally;

use crate::{
    Driver,
    restore::{base_of, millis, read_base},
};
use async_trait::async_trait;
use holdfast_core::{StreamPosition, StreamRange, UnixMillis, exact_time};
use holdfast_driver_postgres::events::add_summary;
use holdfast_dump::changes::{Base, COMMIT_FRAME_LEN, Decoder, Entry, Item, StoredBase, note::Note};
use holdfast_job::event::EventId;
use holdfast_postgres::LogicalScan;
use holdfast_restore::{
    BlobOpener, Result, Snapshot, StreamReader,
    client::StreamEvents,
    events::{
        Findings,
        findings::{OVERDUE, as_omission},
    },
};
use tally::{Tally, id_at};

const SCOPE: &str = "only TRUNCATE, DELETE, UPDATE, and dropped tables and columns are searched; the time of a drop is an estimate";
const GAP: &str = "the stream has a gap; see `holdfastctl describe journal`";
const UNVERIFIED: &str =
    "the schema changed around that time; --accept-loss restores it without verification";

#[async_trait]
impl StreamEvents for Driver {
    async fn scan(
        &self,
        streams: &StreamReader,
        snapshots: Vec<Snapshot>,
        mut findings: Findings,
    ) -> Result<Findings> {
        let (reader, streams) = (streams.journal().reader().clone(), streams.clone());
        let scan = move |opener: &mut BlobOpener| {
            findings.scope = Some(SCOPE);
            let scanned_from = scan_spans(opener, &streams, &snapshots, &mut findings)?;
            if let Some(mut earlier) = findings.look_back(scanned_from) {
                scan_spans(opener, &streams, &snapshots, &mut earlier)?;
                findings.listing = earlier.listing;
            }
            Ok(findings)
        };
        reader.blocking(scan).await
    }

    fn has_tables(&self) -> bool {
        true
    }

    async fn time_at(&self, streams: &StreamReader, position: StreamPosition) -> Result<Option<UnixMillis>> {
        Ok(commit_at(streams, position).await?.map(|(_, time)| time))
    }

    async fn is_in_snapshot(
        &self,
        streams: &StreamReader,
        position: StreamPosition,
        snapshot: &Snapshot,
    ) -> Result<bool> {
        let commit = commit_at(streams, position).await?;
        let base = read_base(snapshot).await?.flatten();
        Ok(commit
            .zip(base)
            .is_some_and(|((lsn, _), stored)| lsn <= stored.base.lsn))
    }
}

/// The LSN and the time of the commit at a position; `None` if no commit starts there.
async fn commit_at(streams: &StreamReader, position: StreamPosition) -> Result<Option<(u64, UnixMillis)>> {
    let Some(span) = streams.span_at(position) else {
        return Ok(None);
    };
    let end = span
        .end
        .min(position.offset.saturating_add(COMMIT_FRAME_LEN as u64));
    let (mut records, mut frame) = (streams.read(position).until_offset(end), Vec::new());
    while let Some(batch) = records.next().await? {
        for record in batch.records() {
            frame.extend_from_slice(record.bytes);
        }
    }
    let mut commit = None;
    let outcome = Decoder::new().feed(&frame, |entry| {
        if let Entry::Commit { lsn, time_us } = entry {
            commit = Some((lsn, millis(time_us)));
        }
        Ok(())
    });
    Ok(outcome.ok().and(commit))
}

/// Scans each span that overlaps the period. `snapshots` are sorted oldest first. Returns the time at which it began.
fn scan_spans(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    snapshots: &[Snapshot],
    findings: &mut Findings,
) -> Result<UnixMillis> {
    let query = findings.query;
    let mut scanned_from = query.since;
    // For each span, the last base before the period, or else its first base. One suffices, because a replay can run
    // past later ones.
    let mut bases: Vec<Option<StoredBase>> = vec![None; streams.spans().len()];
    for snapshot in snapshots {
        let stored = match base_of(snapshot, opener).map(Option::flatten) {
            Ok(Some(stored)) => stored,
            Ok(None) => continue,
            Err(error) => {
                findings.omit(format!(
                    "snapshot {}: {}",
                    snapshot.root().clear.snapshot,
                    as_omission(error)?
                ));
                continue;
            }
        };
        let span = streams.span_at(stored.base.position);
        let index = streams.spans().iter().position(|other| Some(*other) == span);
        if let Some(chosen) = index.and_then(|index| bases.get_mut(index))
            && (chosen.is_none() || millis(stored.base.time_us) < query.since)
        {
            *chosen = Some(stored);
        }
    }
    // The time up to which the stream has been read, and why the next part could not be.
    let mut gap: Option<(UnixMillis, String)> = None;
    for (index, (span, stored)) in streams.spans().iter().zip(bases).enumerate() {
        // The ID of a stream is the time at which it began.
        let next = streams.spans().get(index + 1).map(|next| next.stream);
        if span.stream.0 > query.until
            || next.is_some_and(|next| next != span.stream && next.0 <= query.since)
        {
            continue;
        }
        let base = stored.as_ref().map(|stored| stored.base.clone());
        let (offset, from) = match &base {
            Some(base) if span.start > 0 || millis(base.time_us) < query.since => {
                (base.position.offset, millis(base.time_us))
            }
            _ if span.start == 0 => (0, span.stream.0),
            // The span may begin within an entry.
            _ => {
                gap.get_or_insert_with(|| (span.stream.0, GAP.into()));
                continue;
            }
        };
        scanned_from = scanned_from.min(from);
        if let Some((time, reason)) = gap.take() {
            findings.omit_period(time, Some(from), &reason);
        }
        let exhaustive = findings
            .listing
            .filter
            .includes_all
            .then_some(query.since..=query.until);
        let mut scan = Scan {
            span: *span,
            tally: Tally::new(stored.as_ref(), LogicalScan::listing(query.threshold, exhaustive)),
            base,
            time: from,
            after_base: None,
            vouched: None,
            change: None,
        };
        let failure = scan.run(opener, streams, offset, findings)?;
        scan.tally.scan.finish();
        scan.list(findings);
        findings.cover(from, scan.time);
        scan.mark_unrecoverable(next.is_none(), findings);
        gap = failure
            .or(next.map(|_| GAP.into()))
            .map(|reason| (scan.time, reason));
        if query.is_overdue() {
            break;
        }
    }
    if let Some((time, reason)) = gap {
        findings.omit_period(time, None, &reason);
    }
    Ok(scanned_from)
}

/// The search in one span.
struct Scan {
    span: StreamRange,
    base: Option<Base>,
    tally: Tally,
    /// The latest time that has been read.
    time: UnixMillis,
    /// The offset of the first commit that the base lacks.
    after_base: Option<u64>,
    /// The offset and the time of the last `Vouch` for the base.
    vouched: Option<(u64, UnixMillis)>,
    /// The offset of a note on a schema change that follows it.
    change: Option<u64>,
}

impl Scan {
    /// Reads from `offset` until a `Vouch` covers the period. Returns the reason if it had to stop early.
    fn run(
        &mut self,
        opener: &mut BlobOpener,
        streams: &StreamReader,
        offset: u64,
        findings: &mut Findings,
    ) -> Result<Option<String>> {
        let mut records = streams.read(self.position(offset)).until_offset(self.span.end);
        let mut decoder = Decoder::new();
        while self.vouched.is_none_or(|(_, time)| time <= findings.query.until) {
            if findings.query.is_overdue() {
                return Ok(Some(OVERDUE.into()));
            }
            let batch = match records.next_blocking(opener) {
                Ok(Some(batch)) => batch,
                Ok(None) => break,
                Err(error) => return as_omission(error).map(Some),
            };
            for record in batch.records() {
                let on_item = |offset, item: Item<'_>| {
                    self.add(offset, &item, findings);
                    self.tally.push(offset, &item)
                };
                if let Err(error) = decoder.feed_items(record.offset, record.bytes, on_item) {
                    return as_omission(error.into()).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn add(&mut self, offset: u64, item: &Item<'_>, findings: &mut Findings) {
        match *item {
            Item::Note(Note::Changed { .. }) => self.change = Some(offset),
            Item::Entry(Entry::Commit { lsn, time_us }) => {
                self.time = self.time.max(millis(time_us));
                if self.after_base.is_none() && self.base.as_ref().is_some_and(|base| base.lsn < lsn) {
                    self.after_base = Some(offset);
                }
                self.list(findings);
            }
            Item::Entry(Entry::Vouch { time_us, .. }) => {
                self.time = self.time.max(millis(time_us));
                self.mark_window(findings);
                if self.base.as_ref().is_some_and(|base| base.time_us <= time_us) {
                    self.vouched = Some((offset, millis(time_us)));
                }
            }
            _ => {}
        }
    }

    /// Moves the results so far to `findings`.
    fn list(&mut self, findings: &mut Findings) {
        findings.listing.add_undos(std::mem::take(&mut self.tally.undos));
        for summary in self.tally.scan.take_summaries() {
            let detail = format!("transaction {}", summary.xid);
            let id_of = |mark| id_at(self.span.stream, mark);
            if let Some(event) = add_summary(&mut findings.listing, summary, detail, id_of) {
                findings.add(event);
            }
        }
    }

    /// Marks the events between the last `Vouch` and a schema change. The drops follow the note on that change.
    fn mark_window(&mut self, findings: &mut Findings) {
        let id = |offset| EventId::Transaction(self.position(offset));
        if let Some((start, end)) = self
            .vouched
            .map(|(offset, _)| offset)
            .or(self.after_base)
            .zip(self.change)
        {
            findings.mark_unrecoverable(id(start.min(end))..id(end), UNVERIFIED.into());
        }
        self.change = None;
    }

    /// Marks the events that no base precedes, and those that no `Vouch` follows.
    fn mark_unrecoverable(&self, is_last: bool, findings: &mut Findings) {
        let id = |offset| EventId::Transaction(self.position(offset));
        let first = self.after_base.unwrap_or(self.span.end);
        findings.mark_unrecoverable(
            id(self.span.start)..id(first),
            "no dump precedes it in its range".into(),
        );
        let until = if is_last {
            "so far only until"
        } else {
            "only until"
        };
        let (last, reason) = match self.vouched {
            Some((offset, time)) => (
                offset,
                format!("the stream is verified {until} {}", exact_time(time)),
            ),
            None => (first, "the stream is not verified".into()),
        };
        findings.mark_unrecoverable(id(last)..id(self.span.end), reason);
    }

    fn position(&self, offset: u64) -> StreamPosition {
        StreamPosition {
            stream: self.span.stream,
            offset,
        }
    }
}
