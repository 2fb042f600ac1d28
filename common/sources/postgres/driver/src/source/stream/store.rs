//! Stores the WAL of one timeline in the source's journal, and tracks how much of it is durable.
//!
//! The journal stores WAL in two forms. WAL in the segment that the server is still writing is appended to the
//! journal's *stream* as records. A finished segment is *archived* as a file (`archiver.rs`). Both forms share one
//! compression. An agent that keeps up with the server appends the end of a segment too, and archives the file later. One
//! that is behind stores only the file, before it appends any later WAL, so the journal never has a hole.
//!
//! The controllers *acknowledge* WAL to the agent, which then *confirms* it to the server.

use super::{
    archiver::{Archiver, Finished},
    temporary_slot::TemporarySlot,
    unlogged::UnloggedTables,
};
use crate::source::connection::failure;
use bytes::Bytes;
use holdfast_core::{
    Clock as _, ErrorKind, Fault, Result, SourceRef, StreamId, StreamPosition, SystemClock, UnixMillis, fault,
};
use holdfast_engine::{
    follow::{FollowerContext, FollowerState},
    journal::{APPEND_MAX, IncomingFile, StreamWriter},
};
use holdfast_postgres::{Leg, Lsn, Segment, WalWatch};
use parking_lot::Mutex;
use std::{path::Path, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use xxhash_rust::xxh3::Xxh3Default;

/// The agent disconnects if storing WAL makes no progress for this long. Otherwise a server that is shutting down would
/// keep waiting for the agent's confirmation.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream appends the rest of a finished segment only if it is at most this far behind. With more WAL, it catches up
/// sooner by storing only the file. A synchronous stream sends its records uncompressed, so its limit is lower.
const SYNCHRONOUS_LAG_MAX: u64 = 4 << 20;
const ASYNCHRONOUS_LAG_MAX: u64 = 32 << 20;
/// Smaller records compress badly on their own, so they are compressed later, together with their neighbours.
const COMPRESSED_RECORD_MIN: usize = 128 << 10;
/// A segment that ends with this many zeros was switched on request, so it is archived at once.
const SWITCH_ZEROS: [u8; 1024] = [0; 1024];

/// The start of a segment, up to `end`, that the journal already has. Streaming restarts at the beginning of that
/// segment, and the server's WAL must match the journal before anything is stored or confirmed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Overlap {
    pub end: Lsn,
    /// The hash of the segment up to `end`, from the stream's cursor.
    pub digest: Option<[u8; 16]>,
}

/// Streaming state that is carried over from one connection to the next.
pub(super) struct Progress {
    pub overlap: Option<Overlap>,
    /// All WAL before this position is durable.
    pub confirmed: Lsn,
    /// The slot's position when the stream last started. Confirming an earlier position would move the slot back.
    pub slot_start: Lsn,
    /// The end of the server's WAL, as last reported.
    pub server_end: Lsn,
    /// Every commit up to this time was received.
    pub complete_at: Option<UnixMillis>,
}

/// Why a connection ended without a failure. In each case the transfer continues on a new connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum EndReason {
    /// Streaming resumes at this segment boundary. The timeline ended here, archiving took too long to stay connected, or
    /// the stream was restarted too often.
    ResumeAt(Lsn),
    /// The server no longer has the segment that starts here.
    Removed(Lsn),
    /// The slot is in use, usually by the previous connection.
    SlotBusy,
}

/// What all connections of a transfer share.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub context: &'a FollowerContext,
    pub writer: &'a StreamWriter,
    pub is_synchronous: bool,
    pub slot: &'a str,
    /// Set if another connection holds the slot.
    pub temporary_slot: Option<&'a TemporarySlot>,
    /// The server's `pg_wal`, if the agent can see it.
    pub wal_dir: Option<&'a Path>,
    pub watch: &'a Mutex<WalWatch>,
    pub unlogged: &'a UnloggedTables,
}

/// The WAL of one connection.
pub(super) struct WalStore<'a> {
    pub context: &'a FollowerContext,
    /// The timeline and the range of WAL that was requested.
    pub leg: Leg,
    destination: Destination<'a>,
    progress: &'a mut Progress,
    /// The position up to which the controllers have acknowledged the stream.
    durable: watch::Receiver<Option<StreamPosition>>,
    segment: Segment,
    file: IncomingFile,
    /// Has hashed the received bytes of the segment.
    digest: Box<Xxh3Default>,
    archiver: Archiver,
    /// The end of the WAL that this connection has appended to the stream.
    streamed_end: Lsn,
    /// When the controllers last stored something, or had nothing to store.
    progressed_at: Instant,
    /// Why some of the received WAL may not be stored. Later WAL would then leave a hole.
    failure: Option<Fault>,
}

impl<'a> WalStore<'a> {
    /// `segment` is the first one of `leg`.
    pub fn new(
        destination: Destination<'a>,
        progress: &'a mut Progress,
        leg: Leg,
        segment: Segment,
    ) -> Result<Self> {
        let Destination { context, writer, .. } = destination;
        destination.watch.lock().begin(segment);
        Ok(Self {
            context,
            leg,
            destination,
            progress,
            durable: writer.durable(),
            segment,
            file: writer.incoming_file(&context.dir, segment.size().bytes().into())?,
            digest: Box::default(),
            archiver: Archiver::new(writer.clone(), destination.wal_dir),
            streamed_end: Lsn::ZERO,
            progressed_at: Instant::now(),
            failure: None,
        })
    }

    pub fn is_synchronous(&self) -> bool {
        self.destination.is_synchronous
    }

    /// The segment that is being received.
    pub fn segment(&self) -> Segment {
        self.segment
    }

    /// The position after the last received byte.
    pub fn end(&self) -> Lsn {
        Lsn(self.segment.start().0 + self.file.received())
    }

    /// The most bytes that the next call of [`Self::add`] accepts.
    pub fn capacity(&self) -> usize {
        let overlap_len =
            (self.progress.overlap).map_or(u64::MAX, |overlap| overlap.end.0.saturating_sub(self.end().0));
        (self.file.capacity().min(APPEND_MAX) as u64).min(overlap_len) as usize
    }

    pub fn see_server_end(&mut self, end: Lsn) {
        self.progress.server_end = self.progress.server_end.max(end);
    }

    /// Whether all of the server's WAL has been received.
    pub fn is_caught_up(&self) -> bool {
        self.leg.to.is_none() && self.end() >= self.progress.server_end
    }

    /// Adds WAL that the server sent at `sent_at`. No more may be added while [`Self::must_wait`] holds.
    pub async fn add(&mut self, bytes: Bytes, sent_at: UnixMillis) -> Result<()> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        let added = self.append_and_archive(bytes, sent_at).await;
        added.inspect_err(|error| self.failure = Some(error.clone()))
    }

    async fn append_and_archive(&mut self, bytes: Bytes, sent_at: UnixMillis) -> Result<()> {
        let (start, writer) = (self.end(), self.destination.writer);
        let is_appended = self.progress.overlap.is_none() && self.should_append(start, bytes.len());
        self.digest.update(&bytes);
        self.destination.watch.lock().add(&bytes);
        self.archiver.see_wal();
        if is_appended {
            self.align_writer(start).await?;
            let cursor = self.cursor();
            let time = self.complete_time(Lsn(start.0 + bytes.len() as u64), sent_at);
            if bytes.len() >= COMPRESSED_RECORD_MIN && !self.is_synchronous() {
                let compressed = self.file.add_compressed(bytes.clone()).await?;
                unless_stalled(writer.append_compressed(time, bytes.len(), compressed, &cursor)).await?;
            } else {
                unless_stalled(writer.append_at(time, &bytes, Some(&cursor))).await?;
                self.file.add(&bytes).await;
            }
            self.streamed_end = self.end();
        } else {
            self.file.add(&bytes).await;
            self.check_overlap()?;
        }
        if self.file.capacity() == 0 {
            self.finish_segment(bytes.ends_with(&SWITCH_ZEROS)).await?;
        }
        Ok(())
    }

    /// Sends the appended WAL without waiting for more.
    pub fn send_now(&self) {
        self.destination.writer.send_now();
    }

    /// Records that the server had no further WAL at `time`.
    pub async fn heartbeat(&mut self, time: UnixMillis) -> Result<()> {
        if self.is_caught_up() && self.progress.overlap.is_none() {
            self.align_writer(self.end()).await?;
            let time = self.complete_time(self.end(), time);
            self.destination.writer.heartbeat_at(time);
            self.send_now();
        }
        Ok(())
    }

    /// Whether segments must be archived before any more WAL is added. [`Self::changed`] waits for that.
    pub fn must_wait(&self) -> bool {
        self.archiver.must_wait()
    }

    /// Waits until the controllers have stored more. Cancel-safe.
    pub async fn changed(&mut self) -> Result<()> {
        tokio::select! {
            biased;
            Ok(()) = self.durable.changed() => {}
            archived = self.archiver.next_page() => {
                let end = archived.inspect_err(|error| self.failure = Some(error.clone()))?;
                self.progress.confirmed = self.progress.confirmed.max(end);
            }
            error = self.destination.writer.failed() => return Err(error),
        }
        self.progressed_at = Instant::now();
        self.update_confirmed();
        Ok(())
    }

    /// Reports the state, archives the segments that have waited long enough, and fails if nothing is acknowledged.
    pub fn tick(&mut self) -> Result<()> {
        // With nothing waiting for an acknowledgement, the stream is idle, not stalled.
        if *self.durable.borrow() >= self.destination.writer.position() {
            self.progressed_at = Instant::now();
        }
        if self.progressed_at.elapsed() > STALL_TIMEOUT {
            return Err(stalled());
        }
        self.archiver.start_if_due();
        self.check_wal_level();
        self.report();
        Ok(())
    }

    /// Archives the finished segments, and returns why the connection has ended.
    pub async fn close(mut self, reason: Result<EndReason>) -> Result<EndReason> {
        if reason.is_ok() {
            self.progress.confirmed = self.progress.confirmed.max(self.archiver.drain().await?);
        } else {
            // The server may not have waited for its last WAL to be stored. If this fails, the next run repeats it.
            let flushed = async {
                self.destination
                    .writer
                    .flush()
                    .await
                    .and(self.archiver.drain().await)
            };
            let _ = timeout(STALL_TIMEOUT, flushed).await;
        }
        reason
    }

    pub fn temporary_slot(&self) -> Option<&'a TemporarySlot> {
        self.destination.temporary_slot
    }

    /// The slot, unless another connection holds it.
    pub fn own_slot(&self) -> Option<&'a str> {
        let Destination {
            slot, temporary_slot, ..
        } = self.destination;
        temporary_slot.is_none().then_some(slot)
    }

    /// Returns the position to confirm, and advances a temporary slot to it. It is zero until the stored WAL has reached
    /// the slot's position.
    pub fn release_wal(&self) -> Lsn {
        let Progress {
            confirmed,
            slot_start,
            ..
        } = *self.progress;
        let position = if confirmed >= slot_start {
            confirmed
        } else {
            Lsn::ZERO
        };
        self.destination
            .temporary_slot
            .inspect(|slot| slot.advance(position));
        position
    }

    pub fn slot_has_advanced(&mut self, position: Lsn) {
        self.progress.slot_start = self.progress.slot_start.max(position);
    }

    /// Whether the slot retains a finished segment that is stored.
    pub fn can_advance_slot(&self) -> bool {
        let boundary = self.segment.start();
        self.progress.slot_start < boundary && boundary <= self.progress.confirmed
    }

    pub fn report(&self) {
        // WAL that is only in the incoming file is not stored yet. The writer adds what it has not sent.
        let stored_end = self.streamed_end.max(self.progress.confirmed).max(self.leg.from);
        let lag = self.progress.server_end.bytes_since(stored_end);
        self.context.report(|report| {
            report.state = FollowerState::Streaming;
            report.lag_bytes = lag.unwrap_or(0);
            report.detail = format!("timeline {}", self.leg.timeline);
        });
    }

    /// Records a start with `wal_level = minimal` in the current segment. Replay cannot pass it, so a new backup is needed.
    fn check_wal_level(&self) {
        let (servers, source) = (&self.context.state.servers, &self.context.source);
        let recorded = servers.get(source).and_then(|record| record.minimal_in);
        let current = Some(self.segment.to_string());
        if recorded != current && self.destination.watch.lock().becomes_minimal() {
            tracing::warn!(%source, segment = %self.segment, "the server ran with wal_level = minimal; requesting a backup");
            self.context.request_backup();
            servers.update(source, |record| record.minimal_in = current);
        } else if recorded > current && self.is_caught_up() {
            // The server was rolled back or recreated.
            servers.update(source, |record| record.minimal_in = None);
        }
    }

    /// The hash of the received bytes of the segment. It only has to reveal a server with another history, and is stored
    /// encrypted, so it is not a cryptographic hash.
    fn cursor(&self) -> [u8; 16] {
        self.digest.digest128().to_le_bytes()
    }

    /// Whether `len` bytes from `start` on belong in the stream.
    fn should_append(&self, start: Lsn, len: usize) -> bool {
        let (segment, server_end) = (self.segment, self.progress.server_end);
        let is_being_written = segment.holds(server_end) && segment.holds(Lsn(start.0 + len as u64));
        let lag_max = if self.is_synchronous() {
            SYNCHRONOUS_LAG_MAX
        } else {
            ASYNCHRONOUS_LAG_MAX
        };
        let completes_stream = self.leg.to.is_none()
            && self.streamed_end == start
            && start > segment.start()
            && server_end.0.saturating_sub(start.0) <= lag_max;
        is_being_written || completes_stream
    }

    /// Once the WAL up to the journal's end has been received again, checks that it matches the journal.
    fn check_overlap(&mut self) -> Result<()> {
        let Some(overlap) = self.progress.overlap.filter(|overlap| self.end() >= overlap.end) else {
            return Ok(());
        };
        if overlap.digest.is_some_and(|digest| self.cursor() != digest) {
            let detail = format!("the server's WAL in {} differs from the journal", self.segment);
            return Err(diverged(&self.context.source, &detail));
        }
        self.progress.overlap = None;
        self.update_confirmed();
        Ok(())
    }

    /// Passes the complete segment to the archiver, and begins the next one.
    async fn finish_segment(&mut self, is_switched: bool) -> Result<()> {
        self.check_wal_level();
        let Destination { unlogged, watch, .. } = self.destination;
        unlogged.save(&self.context.dir, watch)?;
        let (segment, end) = (self.segment, self.end());
        let next = segment.next();
        let next = next.ok_or_else(|| fault::invalid("the WAL has reached its last segment"))?;
        let is_next_finished = next
            .end()
            .is_some_and(|next_end| next_end <= self.progress.server_end);
        // Unless the stream has all of the segment, only further files may follow before it is archived.
        let is_awaited = self.leg.to == Some(end)
            || (self.streamed_end != end && (self.is_synchronous() || !is_next_finished));
        let finished = Finished {
            segment,
            is_fresh: self.is_synchronous() && self.is_caught_up(),
            complete_at: self.progress.complete_at,
            received_at: SystemClock.wall(),
            content: Box::pin(self.file.finish().await),
        };
        let is_urgent = self.is_synchronous() || (is_switched && !is_next_finished);
        self.archiver.add(finished, is_urgent, is_awaited);
        self.segment = next;
        self.digest.reset();
        self.destination.watch.lock().begin(next);
        Ok(())
    }

    /// Moves the writer to `at`, after a timeline switch or after segments that were stored only as files.
    async fn align_writer(&mut self, at: Lsn) -> Result<()> {
        let (position, writer) = (self.stream_position(at), self.destination.writer);
        if writer.position() == Some(position) {
            return Ok(());
        }
        if at != self.segment.start() {
            return Err(fault::internal(format!(
                "the WAL stream would have a hole before {at}"
            )));
        }
        let time = self.progress.complete_at.unwrap_or_else(|| writer.now());
        unless_stalled(writer.switch_at(time, position, None)).await
    }

    /// Advances the confirmed position to the one that the controllers have acknowledged.
    fn update_confirmed(&mut self) {
        // Accept the acknowledged position only under two conditions. This connection must have received the WAL up to
        // it, so that the journal's old end is not confirmed before the server has sent the same bytes again. It must
        // also be inside the current segment or appended by this connection, because a finished segment that is received
        // again is compared with the journal only when it is archived.
        let received = self.stream_position(self.leg.from)..=self.stream_position(self.end());
        let is_verified =
            |lsn| (self.segment.holds(lsn) && self.archiver.is_empty()) || lsn <= self.streamed_end;
        let durable = *self.durable.borrow();
        if let Some(durable) =
            durable.filter(|durable| received.contains(durable) && is_verified(Lsn(durable.offset)))
        {
            self.progress.confirmed = self.progress.confirmed.max(Lsn(durable.offset));
        }
    }

    /// Returns the time up to which every commit is in the WAL before `end`, by the controllers' clock. It advances to
    /// the server's send time only if the server had no further WAL.
    fn complete_time(&mut self, end: Lsn, sent_at: UnixMillis) -> UnixMillis {
        // The message may have waited in the socket. Its age is measured by the server's clock. If that clock is
        // slow, the stream only appears older than it is.
        let age = SystemClock.wall().saturating_sub(sent_at);
        let sent = self.destination.writer.now().saturating_sub(age);
        if self.leg.to.is_none() && end >= self.progress.server_end {
            self.progress.complete_at = Some(sent);
        }
        self.progress.complete_at.unwrap_or(sent)
    }

    fn stream_position(&self, lsn: Lsn) -> StreamPosition {
        StreamPosition {
            stream: StreamId(u64::from(self.leg.timeline.get())),
            offset: lsn.0,
        }
    }
}

/// The error for a server whose history differs from the journal's.
pub(super) fn diverged(source: &SourceRef, detail: &str) -> Fault {
    failure(
        ErrorKind::Conflict,
        format!(
            "{detail}. The server was rolled back or cloned. If it is the correct server, stop any others and run \
             `holdfastctl journal reset {source}`"
        ),
    )
}

async fn unless_stalled<T>(append: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(STALL_TIMEOUT, append).await.map_err(|_| stalled())?
}

fn stalled() -> Fault {
    failure(
        ErrorKind::Timeout,
        "the controllers are not acknowledging WAL; the agent has disconnected from the server, whose slot retains it",
    )
}
