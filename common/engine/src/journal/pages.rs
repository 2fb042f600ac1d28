//! Stores a stream writer's journal pages: range entries (contiguous runs of stream records) when they are due, and
//! finished WAL files on request.
//!
//! A journal page is a batch of files that is appended to the journal in one step. Its files are first *sealed*:
//! compressed and encrypted into packs.

use super::{
    buffer,
    incoming::CompressedFile,
    records::Records,
    sealing::{Encoding, FileMetadata, PageFile, Sealing},
    session::{PageSession, is_session_ended},
    shared::{Shared, Summarize, page_interval},
};
use crate::blocking::blocking;
use holdfast_core::{ErrorKind, Fault, Result, StreamRange, UnixMillis, fault, limits::INTERRUPTION_MAX};
use holdfast_net::retry::Backoff;
use std::{convert::Infallible, io, sync::Arc, time::Duration};

/// How often the age of the buffered records is checked.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long archiving a WAL file is retried.
const WAL_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum pause between attempts to archive a WAL file. It is short because synchronous commits may be waiting.
const WAL_RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum length of a summary, which must fit into the page's root object. A longer one is omitted.
const SUMMARY_MAX: usize = 64 << 10;

/// Stores pages of range entries until one fails permanently.
pub(super) async fn run(shared: &Shared) -> Result<Infallible> {
    let check_interval = AGE_CHECK_INTERVAL.min(page_interval());
    let wal_settings = shared.wal_sealing();
    let sealing = Sealing {
        level: if shared.options.is_wal {
            wal_settings.level
        } else {
            shared.config.pipeline.levels().content
        },
        workers: 1,
        ..wal_settings
    };
    let summarize = shared.options.summarize;
    loop {
        let _ = tokio::time::timeout(check_interval, shared.wake_sealer.notified()).await;
        loop {
            let now = shared.now();
            let page = shared.buffer.lock().take_page(now);
            let Some(page) = page else { break };
            let entries = {
                let _memory_guard = shared.journal.page_memory.lock().await;
                Arc::new(blocking(move || encode(page, summarize)).await?)
            };
            let backoff = Backoff::within(INTERRUPTION_MAX);
            store(shared, &sealing, &entries, PageContent::Ranges, backoff).await?;
            *shared.last_entry.lock() = entries.last().map(|entry| entry.range);
            drop(entries);
            shared.buffer.lock().page_stored();
            shared.progress.notify_waiters();
        }
    }
}

/// Archives files in one page.
pub(super) async fn archive(shared: &Shared, files: Vec<ArchivedFile>) -> Result<()> {
    let backoff = Backoff::within(WAL_RETRY_TIMEOUT).at_most(WAL_RETRY_PAUSE_MAX);
    // The files are compressed already.
    let sealing = Sealing {
        workers: 1,
        ..shared.wal_sealing()
    };
    store(shared, &sealing, &Arc::new(files), PageContent::Wal, backoff).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PageContent {
    /// Range entries, made from the buffered stream records.
    Ranges,
    /// Finished WAL files.
    Wal,
}

/// Stores `files` in one page, and retries transient failures according to `backoff`.
async fn store<F: PageFile + Send + 'static>(
    shared: &Shared,
    sealing: &Sealing,
    files: &Arc<Vec<F>>,
    content: PageContent,
    mut backoff: Backoff,
) -> Result<()> {
    let mut is_first_failure = true;
    loop {
        let mut page_session = shared.journal.page_session.lock().await;
        let Err(error) = store_once(shared, &mut page_session, sealing, files, content).await else {
            shared.page_failures.succeeded();
            return Ok(());
        };
        if is_session_ended(&error) {
            *page_session = None;
        }
        drop(page_session);
        if shared.ended.is_cancelled() {
            return Err(error);
        }
        // The session usually ends because another member of the source has appended a page. A new session then
        // succeeds at once, so the first retry needs no pause.
        if std::mem::take(&mut is_first_failure) && is_session_ended(&error) {
            continue;
        }
        if shared
            .page_failures
            .failed(format!("cannot store a journal page: {error}"))
        {
            tracing::warn!(%error, source = %shared.journal.source, "cannot store a journal page");
        }
        let can_retry =
            is_session_ended(&error) || error.kind.is_transient() || error.kind == ErrorKind::NoSpace;
        if !can_retry || !backoff.pause().await {
            return Err(error);
        }
    }
}

/// Uploads the files that the journal does not have yet, and appends a page for them.
async fn store_once<F: PageFile + Send + 'static>(
    shared: &Shared,
    page_session: &mut Option<PageSession>,
    sealing: &Sealing,
    files: &Arc<Vec<F>>,
    content: PageContent,
) -> Result<()> {
    let journal = &*shared.journal;
    let session = journal.open(page_session, shared.options.system_id).await?;
    shared.check_generation(session.generation)?;

    // Select the new files. A file that is already in the journal must have the same content.
    let names: Vec<String> = files.iter().map(PageFile::name).collect();
    let existing = journal.find_files(&session.connections[0], names.clone()).await?;
    let mut new_indexes = Vec::new();
    for (index, name) in names.iter().enumerate() {
        match existing.get(name) {
            None => new_indexes.push(index),
            // The name of a range entry determines its records, so there is nothing to compare.
            Some(_) if content == PageContent::Ranges => {}
            Some(stored) => {
                let (sealing, files) = (sealing.clone(), Arc::clone(files));
                let hash = blocking(move || sealing.content_hash(&files[index])).await?;
                if stored.content[..] != hash {
                    return Err(conflict_error(shared, name));
                }
            }
        }
    }
    if new_indexes.is_empty() {
        return Ok(());
    }

    // Upload the new files, and append the page that lists them.
    let memory_guard = match content {
        PageContent::Ranges => Some(journal.page_memory.lock().await),
        PageContent::Wal => None,
    };
    let mut sealed = journal
        .upload(session, sealing, Arc::clone(files), new_indexes.clone())
        .await?;
    drop(memory_guard);
    if let (Some(kind), Some(first)) = (&shared.kind, sealed.first_mut()) {
        first.tree.entry.tree_attributes().source_kind = Some(kind.clone());
    }
    // A page has several range entries only where a stream is interrupted, so one summary is enough.
    if let (Some(summary), Some(first)) = (files[new_indexes[0]].summary(), sealed.first_mut()) {
        first.tree.entry.tree_attributes().summary = Some(summary.to_vec());
    }
    if shared.ended.is_cancelled() {
        // This writer has ended, and another one may have continued the segment, so do not append the page.
        return Err(shared.failure());
    }
    let response = journal.append_page(session, &sealed, true).await?;
    for (position_in_page, index) in new_indexes.iter().enumerate() {
        let outcome = response
            .outcomes
            .get(position_in_page)
            .map(|outcome| outcome.state.as_str());
        // "kept" means that the file was stored, and "there" that an identical file was already in the journal.
        if !matches!(outcome, Some("kept" | "there")) {
            return Err(conflict_error(shared, &names[*index]));
        }
    }
    Ok(())
}

fn conflict_error(shared: &Shared, name: &str) -> Fault {
    let text = format!(
        "{name} is already in the journal with different content, which is retained; this server was rolled back, or a \
         copy of it is also running. If this is the correct server, stop any others and run `holdfastctl journal reset {}`",
        shared.journal.source
    );
    fault::conflict(text)
}

/// An encoded range entry.
struct RangeEntry {
    range: StreamRange,
    bytes: Vec<u8>,
    summary: Option<Vec<u8>>,
}

fn encode(page: Vec<Records>, summarize: Option<Summarize>) -> Result<Vec<RangeEntry>> {
    let entries = buffer::entries(page)?.into_iter();
    entries
        .map(|entry| {
            let summary = summarize.and_then(|summarize| {
                let records: Vec<&[u8]> = entry.records().map(|record| record.bytes).collect();
                summarize(&records)
            });
            Ok(RangeEntry {
                range: entry.range(),
                bytes: entry.encode_entry()?,
                summary: summary.filter(|summary| summary.len() <= SUMMARY_MAX),
            })
        })
        .collect()
}

impl PageFile for RangeEntry {
    fn name(&self) -> String {
        self.range.entry_name()
    }

    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_piece(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<Encoding> {
        let piece = self.bytes.get(offset as usize..).and_then(|rest| rest.get(..len));
        piece.ok_or(io::ErrorKind::UnexpectedEof)?.clone_into(out);
        Ok(Encoding::Plain)
    }

    fn about(&self) -> Result<FileMetadata> {
        Ok(FileMetadata::written_at(self.range.last_time))
    }

    fn summary(&self) -> Option<&[u8]> {
        self.summary.as_deref()
    }
}

/// A file that a follower has received completely.
pub struct ArchivedFile {
    pub name: String,
    pub content: CompressedFile,
    /// When its source last wrote to it.
    pub written_at: UnixMillis,
    /// The part of a stream that the file replaces.
    pub covers: Option<StreamRange>,
}

impl PageFile for ArchivedFile {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn size(&self) -> u64 {
        self.content.len()
    }

    fn read_piece(&self, offset: u64, _len: usize, out: &mut Vec<u8>) -> io::Result<Encoding> {
        self.content.read_piece(offset, out).map(Encoding::Compressed)
    }

    fn about(&self) -> Result<FileMetadata> {
        Ok(FileMetadata::written_at(self.written_at))
    }
}
