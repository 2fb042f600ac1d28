//! Finds drops, truncations and mass changes in the logical stream. The position of an event is that of its commit.

mod tally;

use crate::{
    Driver,
    restore::{base_of, millis, read_base},
};
use async_trait::async_trait;
use holdfast_core::{StreamPosition, StreamRange, UnixMillis, exact_time};
use holdfast_dump::changes::{Base, COMMIT_FRAME_LEN, Decoder, Entry, Item, note::Note};
use holdfast_job::event::EventId;
use holdfast_postgres::Lsn;
use holdfast_restore::{
    BlobOpener, Result, Snapshot, StreamReader,
    client::StreamEvents,
    events::{
        Event, Findings,
        findings::{OVERDUE, as_omission},
    },
};
use tally::Tally;

const SCOPE: &str = "only TRUNCATE, DELETE, UPDATE, and dropped tables and columns are searched; the time of a drop is an estimate";
/// Maximum number of events that one transaction marks as undone.
const UNDONE_MAX: usize = 1000;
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
            scan_spans(opener, &streams, &snapshots, &mut findings)?;
            Ok(findings)
        };
        reader.blocking(scan).await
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

/// Scans each span that overlaps the period. `snapshots` are sorted oldest first.
fn scan_spans(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    snapshots: &[Snapshot],
    findings: &mut Findings,
) -> Result<()> {
    let query = findings.query;
    // For each span, the last base before the period, or else its first base. One suffices, because a replay can run
    // past later ones.
    let mut bases: Vec<Option<Base>> = vec![None; streams.spans().len()];
    for snapshot in snapshots {
        let base = match base_of(snapshot, opener).map(Option::flatten) {
            Ok(Some(stored)) => stored.base,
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
        let span = streams.span_at(base.position);
        let index = streams.spans().iter().position(|other| Some(*other) == span);
        if let Some(chosen) = index.and_then(|index| bases.get_mut(index))
            && (chosen.is_none() || millis(base.time_us) < query.since)
        {
            *chosen = Some(base);
        }
    }
    // The time up to which the stream has been read, and why the next part could not be.
    let mut gap: Option<(UnixMillis, String)> = None;
    for (index, (span, base)) in streams.spans().iter().zip(bases).enumerate() {
        // The ID of a stream is the time at which it began.
        let next = streams.spans().get(index + 1).map(|next| next.stream);
        if span.stream.0 > query.until
            || next.is_some_and(|next| next != span.stream && next.0 <= query.since)
        {
            continue;
        }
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
        if let Some((time, reason)) = gap.take() {
            findings.omit_period(time, Some(from), &reason);
        }
        let mut scan = Scan {
            span: *span,
            tally: Tally::new(
                base.as_ref()
                    .map(|base| base.row_estimates.clone())
                    .unwrap_or_default(),
            ),
            base,
            xid: 0,
            undone: Vec::new(),
            time: from,
            after_base: None,
            vouched: None,
            change: None,
        };
        let failure = scan.run(opener, streams, offset, findings)?;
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
    Ok(())
}

/// The search in one span.
struct Scan {
    span: StreamRange,
    base: Option<Base>,
    tally: Tally,
    xid: u32,
    /// The events that the current transaction undoes.
    undone: Vec<String>,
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
                let on_item = |offset, item: Item<'_>| match item {
                    Item::Entry(entry) => self.add(offset, entry, findings),
                    Item::Note(note) => {
                        self.add_note(offset, note);
                        Ok(())
                    }
                    _ => Ok(()),
                };
                if let Err(error) = decoder.feed_items(record.offset, record.bytes, on_item) {
                    return as_omission(error.into()).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn add_note(&mut self, offset: u64, note: Note) {
        match note {
            Note::Changed { .. } => self.change = Some(offset),
            Note::Undone(id) => self.undone.extend((self.undone.len() < UNDONE_MAX).then_some(id)),
            Note::Dropped(objects) => self.tally.note_drops(objects),
            _ => {}
        }
    }

    fn add(&mut self, offset: u64, entry: Entry<'_>, findings: &mut Findings) -> holdfast_dump::Result<()> {
        match entry {
            Entry::Begin { xid } => {
                self.xid = xid;
                self.undone.clear();
                self.tally.begin();
            }
            Entry::Change(text) => self.tally.count(text)?,
            Entry::Commit { lsn, time_us } => {
                let (time, damage) = (millis(time_us), self.tally.commit(findings.query.threshold));
                self.time = self.time.max(time);
                if self.after_base.is_none() && self.base.as_ref().is_some_and(|base| base.lsn < lsn) {
                    self.after_base = Some(offset);
                }
                if !self.undone.is_empty() {
                    findings
                        .listing
                        .add_undos(self.undone.drain(..).map(|id| (id, time)).collect());
                } else if !damage.is_empty() {
                    let detail = format!("transaction {}, commit ends at {}", self.xid, Lsn(lsn));
                    findings.add(Event::new(
                        EventId::Transaction(self.position(offset)),
                        time,
                        damage,
                        detail,
                    ));
                }
            }
            Entry::Vouch { time_us, .. } => {
                self.time = self.time.max(millis(time_us));
                self.mark_window(findings);
                if self.base.as_ref().is_some_and(|base| base.time_us <= time_us) {
                    self.vouched = Some((offset, millis(time_us)));
                }
            }
            Entry::Sequences(_) => {}
        }
        Ok(())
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
