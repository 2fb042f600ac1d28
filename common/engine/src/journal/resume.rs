//! Finds where a journal's streams end, and takes over the stream tail that the previous writer left.
//!
//! A stream is sent as *frames*, which the controllers hold in the *stream tail*. Frames later move into a journal
//! page, as a file that is called a *range entry*. A new writer *fences* the previous one, which can then append no
//! more frames. A *cursor* is opaque data with which the source's reader resumes after a record.

use super::{
    buffer::order,
    session::{Journal, wire},
    shared::Shared,
};
use crate::{blocking::blocking, remote::data_client};
use holdfast_core::{
    ErrorKind, Fault, HasKind as _, RANGE_ENTRY_PREFIX, Result, SnapshotId, StreamPosition, StreamRange,
    UnixMillis, fault,
    limits::{MESSAGE_MAX, STREAM_ENTRY_MAX},
};
use holdfast_net::{
    client::{ConnectOptions, Connection, connect},
    status::from_status,
};
use holdfast_proto::v1::{
    BrowseJournalRequest, JournalFile, ReadStreamTailRequest, ReadStreamTailResponse,
    stream_service_client::StreamServiceClient,
};
use holdfast_repo::stream::{Batch, Frame};
use holdfast_restore::{GrpcSource, RestoreError, Snapshot};
use parking_lot::Mutex;
use std::{io, sync::Arc};
use tonic::Streaming;

/// The end of a journal's newest frame or range entry. Archived WAL segments are not considered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume {
    /// The position of the next record.
    pub position: StreamPosition,
    /// The time of the last record, or else of the last page with a correct date; 0 if there is none.
    pub time: UnixMillis,
    /// Whether the last records are dated in the future, because the controllers' clock was ahead. The follower must
    /// then begin a new stream, unless the records contain the source's own times.
    pub has_wrong_date: bool,
    /// The last cursor; empty if there is none.
    pub cursor: Vec<u8>,
}

/// Returns the range of the newest frame or range entry. No writer is fenced.
pub(crate) async fn journal_end(journal: &Journal) -> Result<Option<StreamRange>> {
    end_after(journal, &connect_to_controllers(journal).await?, None).await
}

/// Returns the PostgreSQL cluster whose WAL the journal has, or 0.
pub(crate) async fn system_id(journal: &Journal) -> Result<u64> {
    let request = BrowseJournalRequest {
        source: Some(wire(&journal.source)),
        ..BrowseJournalRequest::default()
    };
    let response = data_client(connect_to_controllers(journal).await?)
        .browse_journal(request)
        .await;
    Ok(response.map_err(from_status)?.into_inner().system_id)
}

/// Returns the range of the newest frame in the stream tail. No writer is fenced.
pub(crate) async fn tail_end(journal: &Journal) -> Result<Option<StreamRange>> {
    last_frame(journal, &connect_to_controllers(journal).await?).await
}

/// As [`journal_end`], but entries before `known_entry` are not listed.
pub(super) async fn end_after(
    journal: &Journal,
    connection: &Connection,
    known_entry: Option<StreamRange>,
) -> Result<Option<StreamRange>> {
    // Read the stream tail first. A frame that moves into a page between the two calls is then found in its range
    // entry.
    let frame = last_frame(journal, connection).await?;
    let entry = last_entry(journal, connection, known_entry).await?;
    Ok(frame
        .into_iter()
        .chain(entry.map(|(range, _)| range))
        .max_by_key(order))
}

/// Loads the journal's end into the buffer of a writer that has just fenced its predecessor.
pub(super) async fn adopt(shared: &Shared, connection: &Connection) -> Result<Option<Resume>> {
    let journal = &*shared.journal;
    let entry = last_entry(journal, connection, None).await?;
    let known_entry = entry.as_ref().map(|(range, _)| *range);
    // `kept_at` is the time at which the controllers stored the entry's page.
    let last_page_at = entry.as_ref().map_or(0, |(_, file)| file.kept_at);
    if let Some((range, file)) = entry {
        let cursor = match read_cursor(journal, connection, range, &file).await {
            // One lost page must not stop the protection of all later data.
            Err(error) if matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound) => {
                tracing::error!(%error, source = %journal.source, "cannot read the journal's last page; resuming without its cursor");
                Vec::new()
            }
            cursor => cursor?,
        };
        shared.buffer.lock().start_after(range, cursor);
        *shared.last_entry.lock() = Some(range);
    }
    // Load the stream tail. Whenever the buffer is full, wait until some of it has been stored in a page.
    let mut codec = shared.codec()?;
    let mut tail = read_tail(journal, connection).await?;
    while let Some(response) = tail.message().await.map_err(from_status)? {
        shared.check_generation(response.generation)?;
        for bytes in response.frames {
            let frame = codec.open(&Frame::from_bytes(&bytes)?)?;
            let is_full = {
                let mut buffer = shared.buffer.lock();
                buffer.adopt(frame, last_page_at)?;
                buffer.is_full()
            };
            if is_full {
                shared.announce_durable();
                shared
                    .wait_for(|buffer| (!buffer.is_full()).then_some(()))
                    .await?;
            }
        }
    }
    // Frames may have moved from the stream tail into a page that the first listing missed.
    let newest = last_entry(journal, connection, known_entry).await?;
    let durable = shared.buffer.lock().durable();
    if newest.map(|(range, _)| order(&range)) > durable.as_ref().map(order) {
        let text = "the previous writer stored another page while the stream was being opened";
        return Err(fault::unavailable(text));
    }
    let Some(end) = durable else { return Ok(None) };
    let clock = &journal.state.clock;
    let has_wrong_date = clock.is_wrong(end.last_time);
    let mut time = end.last_time;
    if has_wrong_date {
        let correct = last_entry_with(journal, connection, None, |range| {
            !clock.is_wrong(range.last_time)
        })
        .await?;
        time = correct.map_or(0, |(range, _)| range.last_time.min(clock.now()));
    }
    let mut buffer = shared.buffer.lock();
    // WAL continues in its stream after a correction, so the stream tail may also have earlier frames with a wrong date.
    if clock.is_wrong(buffer.last_time()) {
        buffer.reset_time(time);
    }
    Ok(Some(Resume {
        position: end.end_position(),
        time,
        has_wrong_date,
        cursor: buffer.cursor().to_vec(),
    }))
}

pub(super) fn stream_client(connection: Connection) -> StreamServiceClient<Connection> {
    StreamServiceClient::new(connection)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

async fn connect_to_controllers(journal: &Journal) -> Result<Connection> {
    Ok(connect(&journal.state.addresses, &journal.tls, &ConnectOptions::default()).await?)
}

async fn read_tail(journal: &Journal, connection: &Connection) -> Result<Streaming<ReadStreamTailResponse>> {
    let request = ReadStreamTailRequest {
        source: Some(wire(&journal.source)),
        generation: None,
    };
    let call = stream_client(connection.clone()).read_stream_tail(request).await;
    Ok(call.map_err(from_status)?.into_inner())
}

async fn last_frame(journal: &Journal, connection: &Connection) -> Result<Option<StreamRange>> {
    let mut tail = read_tail(journal, connection).await?;
    let mut last: Option<StreamRange> = None;
    while let Some(response) = tail.message().await.map_err(from_status)? {
        for frame in response.frames {
            let range = Frame::from_bytes(&frame)?.range;
            last = last.into_iter().chain([range]).max_by_key(order);
        }
    }
    Ok(last)
}

/// The newest range entry among those that do not start before `known_entry`.
async fn last_entry(
    journal: &Journal,
    connection: &Connection,
    known_entry: Option<StreamRange>,
) -> Result<Option<(StreamRange, JournalFile)>> {
    last_entry_with(journal, connection, known_entry, |_| true).await
}

/// As [`last_entry`], among the entries that `is_eligible` accepts.
async fn last_entry_with(
    journal: &Journal,
    connection: &Connection,
    known_entry: Option<StreamRange>,
    is_eligible: impl Fn(&StreamRange) -> bool,
) -> Result<Option<(StreamRange, JournalFile)>> {
    let mut after = known_entry.map_or_else(
        || RANGE_ENTRY_PREFIX.to_owned(),
        |known_entry| {
            // The listing starts after the given name. Drop the last character, so that it includes the known entry
            // itself.
            let mut name = known_entry.entry_name();
            name.pop();
            name
        },
    );
    let mut newest = None;
    loop {
        let request = BrowseJournalRequest {
            source: Some(wire(&journal.source)),
            after: after.clone(),
            generation: None,
        };
        let response = data_client(connection.clone()).browse_journal(request).await;
        let listing = response.map_err(from_status)?.into_inner();
        let last_name = listing.files.last().map(|file| file.name.clone());
        let entries = listing.files.into_iter();
        let entries = entries.filter_map(|file| Some((StreamRange::from_entry_name(&file.name)?, file)));
        newest = entries
            .filter(|(range, _)| is_eligible(range))
            .chain(newest)
            .max_by_key(|(range, _)| order(range));
        if !listing.more {
            return Ok(newest);
        }
        match last_name {
            None => return Ok(newest),
            Some(name) if name > after => after = name,
            Some(_) => {
                return Err(fault::internal(
                    "the controllers returned the journal listing out of order",
                ));
            }
        }
    }
}

/// Downloads a range entry and returns the cursor at its end.
async fn read_cursor(
    journal: &Journal,
    connection: &Connection,
    range: StreamRange,
    file: &JournalFile,
) -> Result<Vec<u8>> {
    let to_fault = |error: RestoreError| Fault::new(error.kind(), error.to_string());
    let _memory_guard = journal.page_memory.lock().await;
    let page_id = SnapshotId::try_from(&file.page[..]).map_err(fault::invalid)?;
    let (root, _) = GrpcSource::root(connection.clone(), page_id)
        .await
        .map_err(to_fault)?;
    let keys = journal.state.keys_for(&journal.source);
    let blobs = GrpcSource::new(vec![connection.clone()], keys.vault()).map_err(to_fault)?;
    let opened = Snapshot::open(&root, Arc::new(blobs), keys).map_err(to_fault)?;
    let header = &opened.root().clear;
    if !header.is_journal || header.source != journal.source || header.snapshot != page_id {
        let text = format!("the controllers returned the wrong page for {}", file.name);
        return Err(fault::corrupt(text));
    }
    let (content, path) = (EntryBuffer::default(), format!("/{}", file.name));
    opened
        .read_file(path.as_bytes(), content.clone())
        .await
        .map_err(to_fault)?;
    blocking(move || {
        let entry = Batch::decode_entry(&range, &content.0.lock())?;
        Ok(entry.cursor().unwrap_or_default().to_vec())
    })
    .await
}

/// Collects a range entry in memory.
#[derive(Clone, Default)]
struct EntryBuffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for EntryBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut content = self.0.lock();
        if content.len() + bytes.len() > STREAM_ENTRY_MAX {
            return Err(io::Error::other("the range entry is too long"));
        }
        content.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
