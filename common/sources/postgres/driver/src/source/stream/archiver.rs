//! Archives finished segments in the background. Those of a busy server share a page, because each page costs the
//! controllers about 20 syncs.
//!
//! A segment whose bytes are all in the journal's stream is already durable, and readers assemble it from there. The server
//! may have removed its own copy by the time that an interrupted agent resumes, so the agent then also takes the bytes
//! from the stream.

use crate::{restore::WalJournal as _, source::wal::Streams, test_hooks::is_paused_by_test};
use futures::future::BoxFuture;
use holdfast_core::{Result, StreamId, StreamRange, UnixMillis, fault, unix_millis};
use holdfast_engine::{
    blocking::blocking,
    follow::FollowerContext,
    journal::{ArchivedFile, CompressedFile, StreamWriter},
};
use holdfast_net::client::{ConnectOptions, connect};
use holdfast_postgres::{Lsn, Segment, StreamedSegment, UNARCHIVED_SEGMENTS_MAX, WalSurvey};
use std::{
    io::Seek as _,
    mem,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of segments in a page. One more can be finished while the page is stored.
const PAGE_SEGMENTS_MAX: usize = UNARCHIVED_SEGMENTS_MAX as usize - 1;
/// A segment waits for others at most this long, and only while WAL keeps arriving.
const WAIT_MAX: Duration = Duration::from_secs(8);
const IDLE_AFTER: Duration = Duration::from_millis(300);
/// No segment waits while the writer holds more than this many bytes of the stream in memory.
const HELD_MAX: usize = 12 << 20;
const TEST_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A segment that was received completely.
pub(super) struct Finished {
    pub segment: Segment,
    pub content: BoxFuture<'static, Result<CompressedFile>>,
    pub received_at: UnixMillis,
    /// Whether the server had only just finished it.
    pub is_fresh: bool,
    /// Every commit up to this time was received.
    pub complete_at: Option<UnixMillis>,
}

/// Stores one page at a time.
pub(super) struct Archiver {
    writer: StreamWriter,
    wal_dir: Option<PathBuf>,
    waiting: Vec<Finished>,
    /// When the waiting segments are due at the latest.
    due_at: Instant,
    /// When WAL last arrived.
    wal_at: Instant,
    /// Whether no WAL may be added until all segments are archived.
    is_awaited: bool,
    /// Returns the end of the last segment in its page.
    running: Option<AbortOnDropHandle<Result<Lsn>>>,
}

impl Archiver {
    pub fn new(writer: StreamWriter, wal_dir: Option<&Path>) -> Self {
        Self {
            writer,
            wal_dir: wal_dir.map(Path::to_owned),
            waiting: Vec::new(),
            due_at: Instant::now(),
            wal_at: Instant::now(),
            is_awaited: false,
            running: None,
        }
    }

    pub fn see_wal(&mut self) {
        self.wal_at = Instant::now();
    }

    /// An urgent segment does not wait for others. Nothing may follow an awaited one until it is archived.
    pub fn add(&mut self, finished: Finished, is_urgent: bool, is_awaited: bool) {
        if is_urgent || is_awaited {
            self.due_at = Instant::now();
        } else if self.waiting.is_empty() {
            self.due_at = Instant::now() + WAIT_MAX;
        }
        self.is_awaited = is_awaited;
        self.waiting.push(finished);
        self.start_if_due();
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    /// Whether no WAL may be added before the [next page](Self::next_page) is stored.
    pub fn must_wait(&self) -> bool {
        self.running.is_some() && (self.is_awaited || !self.waiting.is_empty())
    }

    pub fn start_if_due(&mut self) {
        let is_due = || {
            self.due_at <= Instant::now()
                || self.wal_at.elapsed() >= IDLE_AFTER
                || self.waiting.len() >= PAGE_SEGMENTS_MAX
                || self.writer.held_len() > HELD_MAX
        };
        if self.running.is_none() && !self.waiting.is_empty() && is_due() {
            let page = archive(
                self.writer.clone(),
                mem::take(&mut self.waiting),
                self.wal_dir.clone(),
            );
            self.running = Some(AbortOnDropHandle::new(tokio::spawn(page)));
        }
    }

    /// Waits until a page is stored, and returns the end of its last segment. Cancel-safe.
    pub async fn next_page(&mut self) -> Result<Lsn> {
        let Some(task) = &mut self.running else {
            return std::future::pending().await;
        };
        let outcome = task.await.map_err(fault::internal).flatten();
        self.running = None;
        if outcome.is_err() {
            // Later segments must not overtake these.
            self.waiting.clear();
        }
        // The wait for this page does not show that the server is idle.
        self.see_wal();
        self.start_if_due();
        outcome
    }

    /// Archives all segments, and returns the end of the last one, or zero.
    pub async fn drain(&mut self) -> Result<Lsn> {
        self.due_at = Instant::now();
        self.start_if_due();
        let mut end = Lsn::ZERO;
        while self.running.is_some() {
            end = self.next_page().await?;
        }
        Ok(end)
    }
}

async fn archive(writer: StreamWriter, segments: Vec<Finished>, wal_dir: Option<PathBuf>) -> Result<Lsn> {
    tracing::debug!(target: "holdfast::phase", phase = "stream-archive");
    while is_paused_by_test("HOLDFAST_TEST_PAUSE_ARCHIVE") {
        tokio::time::sleep(TEST_POLL_INTERVAL).await;
    }
    let mut files = Vec::new();
    let mut end = Lsn::ZERO;
    for finished in segments {
        let Finished {
            segment,
            content,
            received_at,
            is_fresh,
            complete_at,
        } = finished;
        let (content, wal_dir) = (content.await?, wal_dir.clone());
        // This time is reported as the latest recoverable one. That of receipt is too late while the agent catches up.
        let describe = move || {
            let written_at = match wal_dir {
                Some(wal_dir) => modified_at(&wal_dir.join(segment.to_string())),
                None if is_fresh => None,
                None => last_commit(segment, &content)?.max(complete_at),
            };
            Ok(segment_file(segment, content, written_at.unwrap_or(received_at)))
        };
        files.push(blocking(describe).await?);
        end = segment.end().unwrap_or(end);
    }
    writer.archive(files).await?;
    tracing::debug!(%end, "archived streamed WAL");
    Ok(end)
}

/// Archives a segment from the journal's stream, if that has all of it.
pub(super) async fn archive_from_stream(
    context: &FollowerContext,
    writer: &StreamWriter,
    segment: Segment,
) -> Result<()> {
    let connection = connect(&context.state.addresses, &context.tls, &ConnectOptions::default()).await?;
    let streams = Streams {
        state: &context.state,
        connections: vec![connection],
        source: &context.source,
    };
    let journal = streams.journal(segment.timeline()).await?;
    let Some(streamed) = journal
        .streamed_wal()
        .segment(segment)
        .filter(StreamedSegment::is_whole)
    else {
        return Ok(());
    };
    tracing::info!(source = %context.source, file = %segment, "archiving a finished segment from the stream");
    let failed = || fault::io_at("write a temporary file in", &context.dir);
    let mut file = tempfile::tempfile_in(&context.dir).map_err(failed())?;
    journal
        .write_segment(streamed, file.try_clone().map_err(failed())?)
        .await?;
    drop(journal);
    file.rewind().map_err(failed())?;
    let incoming = writer.incoming_file(&context.dir, segment.size().bytes().into())?;
    let content = incoming.read_from(file).await?;
    let archived = blocking(move || {
        let written_at = last_commit(segment, &content)?.unwrap_or(streamed.complete_at);
        Ok(segment_file(segment, content, written_at))
    });
    writer.archive(vec![archived.await?]).await
}

/// Returns `None` if the server has recycled the file.
fn modified_at(path: &Path) -> Option<UnixMillis> {
    Some(unix_millis(path.metadata().ok()?.modified().ok()?))
}

/// The time of a segment's last commit. Blocks.
fn last_commit(segment: Segment, content: &CompressedFile) -> Result<Option<UnixMillis>> {
    let mut survey = WalSurvey::replayed_from(segment.start());
    survey.begin(segment);
    content
        .write_to(&mut survey)
        .map_err(fault::io(format!("read segment {segment}")))?;
    Ok(survey.commits().map(|(_, last)| last.at))
}

fn segment_file(segment: Segment, content: CompressedFile, written_at: UnixMillis) -> ArchivedFile {
    ArchivedFile {
        name: segment.to_string(),
        content,
        written_at,
        covers: Some(StreamRange {
            stream: StreamId(segment.timeline().get().into()),
            start: segment.start().0,
            end: segment.end().map_or(u64::MAX, |end| end.0),
            last_time: 0,
        }),
    }
}
