//! Before a finished segment is archived, compares it with the WAL that was streamed under its name.
//!
//! A finished segment replaces the streamed bytes: readers prefer it, and the controllers trim its frames. The
//! controllers have no keys, so only the agent can compare the two. The follower skips this check, because it archives
//! the bytes that it streamed.

use super::{Archive, StreamLookup};
use crate::{
    restore::WalJournal as _,
    source::wal::{cluster_files::ClusterFiles, spooled_file::is_damage, streamed::Streams, timeline_end},
};
use holdfast_core::{ErrorKind, Fault, Result, StreamId, StreamPosition, fault};
use holdfast_engine::{
    blocking::blocking,
    journal::{Session, within},
};
use holdfast_postgres::{Lsn, Segment, UNARCHIVED_SEGMENTS_MAX};
use holdfast_repo::stream::Batch;
use holdfast_restore::StreamReader;
use std::{fs::File, io, os::unix::fs::FileExt as _, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A stream whose last record is younger than this many milliseconds still has a writer. Followers send a heartbeat
/// every second.
const WRITER_SILENCE_MAX_MS: u64 = 5000;
/// Timeout for checking whether the journal has a stream.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the answer that the journal has no stream is reused. Streaming can be turned on at any time.
const NOT_STREAMED_TTL: Duration = Duration::from_secs(5);

/// What to do with a segment whose name is not in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The segment contains every streamed byte, and can be stored.
    Store,
    /// The segment's timeline ended in it, and the stream has all of its WAL and more. The segment is acknowledged
    /// without being stored.
    Redundant,
    /// A follower is still streaming the segment, so it cannot be compared yet. The follower will archive it.
    Wait,
    /// The segment differs from the stream, and must not be stored.
    Differs,
}

impl Archive {
    /// Whether the journal can contain streamed WAL. Without a follower on this agent, the controllers are asked.
    pub(super) async fn may_be_streamed(&self, session: &Session) -> Result<bool> {
        if self.journal.is_followed() {
            return Ok(true);
        }
        let cached = *self.last_stream_lookup.lock();
        if let Some(lookup) = cached
            && (lookup.has_streamed_wal || lookup.asked_at.elapsed() < NOT_STREAMED_TTL)
        {
            return Ok(lookup.has_streamed_wal);
        }
        let asked_at = Instant::now();
        let has_streamed_wal = within(LOOKUP_TIMEOUT, self.streams(session).has_streamed_wal()).await?;
        *self.last_stream_lookup.lock() = Some(StreamLookup {
            asked_at,
            has_streamed_wal,
        });
        Ok(has_streamed_wal)
    }

    /// Whether this agent's follower has not reached the end of the segment yet. It may then have frames in flight,
    /// even if the stream's last stored record is old.
    pub(super) fn is_being_streamed(&self, segment: Segment) -> bool {
        let position = self.journal.writer_position();
        position.is_some_and(|at| at.stream == stream_of(segment) && Some(Lsn(at.offset)) < segment.end())
    }

    /// Compares `local_file`, a copy of the segment, with the stream. `files` are the server's files, if they can still
    /// be read.
    pub(super) async fn check_stream(
        &self,
        session: &Session,
        files: Option<Arc<ClusterFiles>>,
        segment: Segment,
        local_file: File,
    ) -> Result<Verdict> {
        let journal = self.streams(session).journal(segment.timeline()).await?;
        let (local_file, now) = (Arc::new(local_file), self.state.clock.now());
        let Some(differs_at) = first_difference(&journal.streams(), segment, &local_file).await? else {
            let wal = journal.streamed_wal();
            // A follower that has streamed all of a segment archives it while it streams the next ones.
            let is_whole = wal.segment(segment).is_some_and(|streamed| streamed.is_whole());
            let later_count = if is_whole {
                UNARCHIVED_SEGMENTS_MAX as usize
            } else {
                0
            };
            let segments = std::iter::successors(Some(segment), |segment| segment.next());
            let last = segments.take(1 + later_count).last().unwrap_or(segment);
            let has_writer = wal.end(segment.timeline()).is_some_and(|(lsn, time)| {
                Some(lsn) < last.end() && now.abs_diff(time) < WRITER_SILENCE_MAX_MS
            });
            return Ok(if has_writer { Verdict::Wait } else { Verdict::Store });
        };
        let timeline_end_lsn = blocking(move || {
            let Some(files) = files else { return Ok(None) };
            timeline_end::find(&local_file, segment, &files.switch_points_in(segment)?)
                .map_err(fault::io_at("read", segment.to_string().as_ref()))
        })
        .await?;
        // A difference at or after the end of the segment's timeline is harmless, because those bytes are leftover
        // data.
        if timeline_end_lsn.is_some_and(|lsn| lsn <= differs_at) {
            tracing::info!(source = %self.source, file = %segment, "the timeline ended in this segment, and its stream has more WAL");
            return Ok(Verdict::Redundant);
        }
        tracing::warn!(source = %self.source, file = %segment, %differs_at, "refusing a segment that differs from the streamed WAL");
        *self.last_refusal.lock() = Some((Instant::now(), self.mismatch_message(segment)));
        Ok(Verdict::Differs)
    }

    /// Whether a segment that the server pushes must be stored.
    ///
    /// # Errors
    /// `Conflict` if it differs from the stream, and `Unavailable` while a follower may still write it.
    pub(super) async fn must_store_segment(
        &self,
        session: &Session,
        files: &Arc<ClusterFiles>,
        segment: Segment,
        local_file: &File,
    ) -> Result<bool> {
        let verdict = if self.is_being_streamed(segment) {
            Verdict::Wait
        } else {
            let local_file = local_file.try_clone();
            let local_file = local_file.map_err(fault::io_at("open", segment.to_string().as_ref()))?;
            self.check_stream(session, Some(Arc::clone(files)), segment, local_file)
                .await?
        };
        let (kind, message) = match verdict {
            Verdict::Store => return Ok(true),
            Verdict::Redundant => return Ok(false),
            Verdict::Wait => (
                ErrorKind::Unavailable,
                format!("{segment} is still being streamed"),
            ),
            Verdict::Differs => (ErrorKind::Conflict, self.mismatch_message(segment)),
        };
        Err(fault::server(kind, "archive WAL", message))
    }

    fn mismatch_message(&self, segment: Segment) -> String {
        format!(
            "{segment} was refused because it differs from the streamed WAL, which is retained; the server was rolled \
             back or is a copy. If this is the correct server, stop any others and run `holdfastctl journal reset {}`",
            self.source
        )
    }

    fn streams(&self, session: &Session) -> Streams<'_> {
        Streams {
            state: &self.state,
            connections: session.connections.clone(),
            source: &self.source,
        }
    }
}

fn stream_of(segment: Segment) -> StreamId {
    StreamId(segment.timeline().get().into())
}

/// The first position at which a copy of a segment differs from the stream.
async fn first_difference(
    streams: &StreamReader,
    segment: Segment,
    local_file: &Arc<File>,
) -> Result<Option<Lsn>> {
    let (stream, end) = (stream_of(segment), segment.end().map_or(u64::MAX, |end| end.0));
    for span in streams.spans() {
        let (offset, until) = (span.start.max(segment.start().0), span.end.min(end));
        if span.stream != stream || offset >= until {
            continue;
        }
        let mut records = streams
            .read(StreamPosition { stream, offset })
            .until_offset(until);
        loop {
            let batch = match records.next().await.map_err(Fault::from) {
                Ok(Some(batch)) => batch,
                Ok(None) => break,
                // Damaged stream data is no reason to refuse the segment. No restore can replay past the damage, and
                // storing the finished segment repairs it.
                Err(error) if is_damage(&error) => {
                    tracing::warn!(%error, file = %segment, "cannot compare all of a segment with the streamed WAL");
                    break;
                }
                Err(error) => return Err(error),
            };
            let local_file = Arc::clone(local_file);
            let comparison = blocking(move || {
                difference_in(&batch, segment, &local_file)
                    .map_err(fault::io_at("read", segment.to_string().as_ref()))
            });
            if let Some(lsn) = comparison.await? {
                return Ok(Some(lsn));
            }
        }
    }
    Ok(None)
}

fn difference_in(batch: &Batch, segment: Segment, local_file: &File) -> io::Result<Option<Lsn>> {
    let mut bytes = Vec::new();
    for record in batch.records() {
        bytes.resize(record.bytes.len(), 0);
        local_file.read_exact_at(&mut bytes, record.offset - segment.start().0)?;
        if bytes != record.bytes {
            let common_prefix = bytes
                .iter()
                .zip(record.bytes)
                .take_while(|(local, streamed)| local == streamed);
            return Ok(Some(Lsn(record.offset + common_prefix.count() as u64)));
        }
    }
    Ok(None)
}
