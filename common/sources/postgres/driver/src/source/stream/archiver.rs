//! Archives segments whose bytes are all in the journal's stream, so that later commits need not wait for that.
//!
//! Such a segment is already durable, and readers assemble it from the stream. The server may have removed its own copy
//! by the time that an interrupted agent resumes, so the agent then also takes the bytes from the stream.

use super::segment_file::SegmentFile;
use crate::{restore::WalJournal as _, source::wal::Streams, test_hooks::is_paused_by_test};
use holdfast_core::{Result, StreamId, StreamRange, UnixMillis, fault};
use holdfast_engine::{
    blocking::blocking,
    follow::FollowerContext,
    journal::{ArchivedFile, StreamWriter},
};
use holdfast_net::client::{ConnectOptions, connect};
use holdfast_postgres::{Segment, StreamedSegment, WalFile};
use std::{path::PathBuf, time::Duration};
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of finished segments that are only in the stream: one is being archived, and the next waits for it.
pub(super) const BACKLOG_MAX: usize = 2;
const TEST_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Archives one segment at a time in the background.
#[derive(Default)]
pub(super) struct Archiver(Option<AbortOnDropHandle<Result<()>>>);

impl Archiver {
    /// Starts to archive a file. The previous one must have [finished](Self::finish). Every commit up to
    /// `complete_at` was received.
    pub fn start(
        &mut self,
        writer: StreamWriter,
        file: SegmentFile,
        wal_dir: Option<PathBuf>,
        complete_at: Option<UnixMillis>,
    ) {
        self.0 = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tracing::debug!(target: "holdfast::phase", phase = "stream-archive");
            while is_paused_by_test("HOLDFAST_TEST_PAUSE_ARCHIVE") {
                tokio::time::sleep(TEST_POLL_INTERVAL).await;
            }
            match wal_dir {
                Some(wal_dir) => file.copy_mtime(&wal_dir).await?,
                None => file.set_mtime_from_commits(complete_at).await?,
            }
            writer
                .archive(archived(WalFile::Segment(file.segment())), file.path())
                .await?;
            // Freeing the file's pages takes milliseconds.
            blocking(move || {
                drop(file);
                Ok(())
            })
            .await
        })));
    }

    pub fn is_busy(&self) -> bool {
        self.0.is_some()
    }

    /// Waits until the current segment, if any, is archived. Cancel-safe.
    pub async fn finish(&mut self) -> Result<()> {
        let Some(task) = &mut self.0 else { return Ok(()) };
        let outcome = task.await;
        self.0 = None;
        outcome.map_err(fault::internal)?
    }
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
    let file = SegmentFile::create(&context.dir, segment)?;
    journal.write_segment(streamed, file.handle()).await?;
    drop(journal);
    // The stream's time remains if the segment has no commit.
    file.set_mtime(streamed.complete_at)?;
    file.set_mtime_from_commits(None).await?;
    writer
        .archive(archived(WalFile::Segment(segment)), file.path())
        .await
}

/// Describes a WAL file for the journal.
pub(super) fn archived(name: WalFile) -> ArchivedFile {
    let len_max = name.len_max() as u64;
    let has_fixed_len = matches!(name, WalFile::Segment(_) | WalFile::Partial(_));
    ArchivedFile {
        name: name.to_string(),
        lengths: if has_fixed_len {
            len_max..=len_max
        } else {
            0..=len_max
        },
        covers: match name {
            WalFile::Segment(segment) => Some(StreamRange {
                stream: StreamId(segment.timeline().get().into()),
                start: segment.start().0,
                end: segment.end().map_or(u64::MAX, |end| end.0),
                last_time: 0,
            }),
            _ => None,
        },
    }
}
