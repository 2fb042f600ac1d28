//! Finds flushes, rollbacks and their undos in the stored replication stream of a Redis source.

use holdfast_core::{StreamPosition, StreamRange, UnixMillis};
use holdfast_job::event::EventId;
use holdfast_redis::{
    flushes::{Flush, FlushScan},
    history::{History, Rollback},
    manifest::{self, Manifest},
};
use holdfast_restore::{
    BlobOpener, Result, Snapshot, StreamReader,
    events::{
        Damage, Event, EventKind, Findings,
        findings::{OVERDUE, as_omission, finished_at},
    },
};

/// Number of bytes that are read to recognise a flush with its option.
const FLUSH_LEN_MAX: u64 = 64;

/// A snapshot from which the stream can be replayed.
#[derive(Clone, Copy)]
struct Base {
    start: StreamPosition,
    span: StreamRange,
    database: u32,
    keys: u64,
    finished_at: UnixMillis,
}

/// Searches the stream after `snapshots`, which are sorted oldest first.
///
/// # Errors
/// If the stream cannot be fetched. Damaged and missing parts are reported in the findings.
pub async fn scan_stream(
    streams: &StreamReader,
    snapshots: Vec<Snapshot>,
    mut findings: Findings,
) -> Result<Findings> {
    let (reader, streams) = (streams.journal().reader().clone(), streams.clone());
    let scan = move |opener: &mut BlobOpener| {
        findings.scope = Some(
            "among the commands, only FLUSHALL and FLUSHDB are searched, not DEL, UNLINK, SWAPDB or expiry",
        );
        let (earlier, within) = findings.query.split(&snapshots);
        let mut bases = Vec::new();
        for snapshot in earlier.iter().rev() {
            bases.extend(base_of(&streams, snapshot)?);
            if !bases.is_empty() {
                break;
            }
        }
        for snapshot in within {
            bases.extend(base_of(&streams, snapshot)?);
        }
        if bases.is_empty() {
            findings.omit("everything: the stored replication stream continues from no snapshot".into());
        }
        // The position and time up to which the stream has been read, and why the next part could not be.
        let (mut reached, mut gap): (Option<StreamPosition>, Option<(UnixMillis, String)>) = (None, None);
        for base in &bases {
            if reached.is_some_and(|reached| base.start <= reached) {
                continue;
            }
            if let Some((from, reason)) = gap.take() {
                findings.omit_period(from, Some(base.finished_at), &reason);
            }
            let (position, time, failure) = scan_span(opener, &streams, base, &bases, &mut findings)?;
            findings.cover(base.finished_at, time);
            reached = Some(position);
            let is_last = streams.spans().last() == Some(&base.span);
            let reason = failure.or((!is_last).then(|| "the stored replication stream has a gap".into()));
            gap = reason.map(|reason| (time, reason));
            if time > findings.query.until || findings.query.is_overdue() {
                break;
            }
        }
        if let Some((from, reason)) = gap {
            findings.omit_period(from, None, &reason);
        }
        add_rollbacks(opener, &streams, &bases, &mut findings)?;
        Ok(findings)
    };
    reader.blocking(scan).await
}

/// Adds the rollbacks. Each is recorded in the history of the stream that began after it.
fn add_rollbacks(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    bases: &[Base],
    findings: &mut Findings,
) -> Result<()> {
    let mut ids = streams.ids();
    // A stream's ID is never before the time at which it began.
    ids.retain(|stream| stream.0 >= findings.query.since);
    for stream in ids {
        let cursor = match streams.cursor_blocking(opener, stream) {
            Ok(cursor) => cursor,
            Err(error) => {
                findings.omit(format!("a possible rollback: {}", as_omission(error)?));
                continue;
            }
        };
        let Some(rollback) = rollback_in(cursor) else {
            continue;
        };
        let position = rollback.position;
        let damage = Damage {
            kind: EventKind::Rollback,
            name: "server".into(),
            count: Some(rollback.keys_before.saturating_sub(rollback.keys_after)).filter(|keys| *keys > 0),
            bytes: None,
        };
        let id = EventId::Redis(position);
        let detail = format!("replication offset {}", position.offset);
        findings.add(Event::new(id, rollback.noticed_at, vec![damage], detail));
        if !bases
            .iter()
            .any(|base| Some(base.span) == streams.span_at(position))
        {
            let next = EventId::Redis(StreamPosition { stream, offset: 0 });
            findings.mark_unrecoverable(id..next, "its stream continues from no snapshot".into());
        }
    }
    Ok(())
}

/// The rollback after which the stream with this cursor began.
fn rollback_in(cursor: Option<Vec<u8>>) -> Option<Rollback> {
    History::decode(&cursor?).ok()?.rollback
}

/// The rollback that ended a stream at this position.
pub(crate) async fn rollback_at(
    streams: &StreamReader,
    position: StreamPosition,
) -> Result<Option<Rollback>> {
    let is_end = streams
        .span_at(position)
        .is_some_and(|span| span.end == position.offset);
    let next = streams.ids().into_iter().find(|stream| *stream > position.stream);
    let Some(next) = next.filter(|_| is_end) else {
        return Ok(None);
    };
    let rollback = rollback_in(streams.cursor_of(next).await?);
    Ok(rollback.filter(|rollback| rollback.position == position))
}

/// The time of the flush or rollback at this position; `None` if there is none.
pub async fn event_time(streams: &StreamReader, position: StreamPosition) -> Result<Option<UnixMillis>> {
    if let Some(rollback) = rollback_at(streams, position).await? {
        return Ok(Some(rollback.noticed_at));
    }
    let Some(span) = streams.span_at(position) else {
        return Ok(None);
    };
    let end = span.end.min(position.offset.saturating_add(FLUSH_LEN_MAX));
    let mut records = streams.read(position).until_offset(end);
    let mut scan = FlushScan::new(position.offset, 0);
    while let Some(batch) = records.next().await? {
        for record in batch.records() {
            let mut is_found = false;
            let outcome = scan.feed(record.bytes, |flush| is_found |= flush.offset == position.offset);
            if is_found || outcome.is_err() {
                return Ok(is_found.then_some(record.time));
            }
        }
    }
    Ok(None)
}

/// Returns `None` if the stream does not continue from the snapshot, or if its manifest is damaged.
fn base_of(streams: &StreamReader, snapshot: &Snapshot) -> Result<Option<Base>> {
    let mut opener = snapshot.reader().opener()?;
    let bytes = snapshot.read_small(&mut opener, manifest::PATH.as_bytes(), manifest::LEN_MAX);
    let bytes = bytes.or_else(|error| as_omission(error).map(|_| None))?;
    let base = |manifest: Manifest| {
        let position = manifest.position()?;
        let start = position.in_journal()?;
        Some(Base {
            start,
            span: streams.span_at(start)?,
            database: position.database,
            keys: manifest.shards.first()?.keys,
            finished_at: finished_at(snapshot),
        })
    };
    Ok(Manifest::parse(&bytes.unwrap_or_default()).ok().and_then(base))
}

/// Scans from a base to the end of its span. Returns the position and time reached, and why it stopped early.
fn scan_span(
    opener: &mut BlobOpener,
    streams: &StreamReader,
    base: &Base,
    bases: &[Base],
    findings: &mut Findings,
) -> Result<(StreamPosition, UnixMillis, Option<String>)> {
    let mut records = streams.read(base.start).until_offset(base.span.end);
    let mut scan = FlushScan::new(base.start.offset, base.database);
    let (mut position, mut time) = (base.start, base.finished_at);
    let mut last_flush = None;
    while time <= findings.query.until {
        if findings.query.is_overdue() {
            return Ok((position, time, Some(OVERDUE.into())));
        }
        let batch = match records.next_blocking(opener) {
            Ok(Some(batch)) => batch,
            // Only heartbeats follow the last byte.
            Ok(None) => return Ok((position, time.max(base.span.last_time), None)),
            Err(error) => return Ok((position, time, Some(as_omission(error)?))),
        };
        for record in batch.records() {
            let on_flush = |flush: Flush| {
                let at = StreamPosition {
                    stream: base.start.stream,
                    offset: flush.offset,
                };
                // A snapshot's key count says nothing about the time after the next flush.
                let newest = bases.iter().rfind(|base| base.start <= at);
                let unflushed = newest.filter(|base| last_flush < Some(base.start));
                findings.add(event(at, record.time, flush, unflushed.map(|base| base.keys)));
                last_flush = Some(at);
            };
            let mut undos = Vec::new();
            let fed =
                scan.feed_with_markers(record.bytes, on_flush, |marker| undos.push((marker, record.time)));
            findings.listing.add_undos(undos);
            if let Err(error) = fed {
                return Ok((position, time, Some(error.to_string())));
            }
            position.offset = record.offset + record.bytes.len() as u64;
            time = time.max(record.time);
        }
    }
    Ok((position, time, None))
}

fn event(position: StreamPosition, at: UnixMillis, flush: Flush, keys: Option<u64>) -> Event {
    let (kind, name, count) = match flush.database {
        Some(database) => (EventKind::FlushDatabase, format!("database {database}"), None),
        None => (
            EventKind::FlushAll,
            "all databases".into(),
            keys.filter(|keys| *keys > 0),
        ),
    };
    let damage = Damage {
        kind,
        name,
        count,
        bytes: None,
    };
    let detail = format!("replication offset {}", position.offset);
    Event::new(EventId::Redis(position), at, vec![damage], detail)
}
