//! Receives the WAL of one timeline over one connection, stores it, and confirms to the server what is durable.
//!
//! The source's journal stores WAL in two forms. WAL in the segment that the server is still writing is appended to the
//! journal's *stream* as records. A finished segment is *archived* as a file. A receiver that keeps up with the server
//! appends the end of a segment too, and archives the file while it receives the next one (`archiver.rs`). One that is
//! behind stores only the file, before it reads any later WAL, so the journal never has a hole.
//!
//! The controllers *acknowledge* WAL to the agent, which then *confirms* it to the server in a status update. An
//! asynchronous stream is an observer (`connection/observer.rs`), so its confirmations release no commits.

use super::{
    archiver::Archiver, pacing::Pacing, segment_file::SegmentFile, temporary_slot::TemporarySlot,
    withheld::Withheld,
};
use crate::source::connection::{ReplicationConnection, failure, server_error, unavailable};
use holdfast_core::{
    Clock as _, ErrorKind, Fault, Result, SourceRef, StreamId, StreamPosition, SystemClock, UnixMillis, fault,
};
use holdfast_engine::{
    follow::{FollowerContext, FollowerState},
    journal::{APPEND_MAX, StreamWriter},
};
use holdfast_postgres::{Leg, Lsn, ServerMessage, WalFile};
use std::{path::Path, pin::pin, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

/// The interval of status updates, and of heartbeats on an idle server.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The agent disconnects if storing WAL makes no progress for this long. Otherwise a server that is shutting down would
/// keep waiting for the agent's confirmation.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// An asynchronous stream disconnects while a segment takes longer than this to archive, because it cannot notice a
/// shutdown meanwhile.
const ASYNCHRONOUS_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an asynchronous stream is restarted while it has a backlog. This advances the slot, and ends the stream if
/// the server is shutting down.
const BACKLOG_RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time without a message from the server, which is asked for a reply every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between replies that report no progress. A server that is shutting down requests another reply as
/// soon as it receives one.
const REPLY_INTERVAL: Duration = Duration::from_millis(100);
/// A stream appends the rest of a finished segment only if it is at most this far behind. With more WAL, such
/// as the zeros after a segment switch, it catches up sooner by storing only the compressed file.
const STREAMED_LAG_MAX: u64 = 4 << 20;
/// An older message does not show that the stream has caught up.
const CURRENT_AGE_MAX_MS: u64 = 100;

/// The start of a segment, up to `end`, that the journal already has. Streaming restarts at the beginning of that
/// segment, and the server's WAL must match the journal before anything is stored or confirmed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Overlap {
    pub end: Lsn,
    /// The hash of the segment up to `end`, from the stream's cursor.
    pub digest: Option<[u8; 32]>,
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

impl Progress {
    /// The position to confirm. It is zero until `confirmed` has reached `slot_start`.
    fn reportable(&self) -> Lsn {
        if self.confirmed >= self.slot_start {
            self.confirmed
        } else {
            Lsn::ZERO
        }
    }
}

/// Why a connection ended without a failure. In each case the transfer continues on a new connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum EndReason {
    /// Streaming resumes at this segment boundary. Either the timeline ended here, or archiving took too long to stay
    /// connected.
    ResumeAt(Lsn),
    /// The server no longer has the segment that starts here.
    Removed(Lsn),
    /// The slot is in use, usually by the previous connection.
    SlotBusy,
}

/// The stream of one connection.
pub(super) struct Receiver<'a> {
    pub context: &'a FollowerContext,
    pub writer: &'a StreamWriter,
    /// The position up to which the controllers have acknowledged the stream.
    pub durable: watch::Receiver<Option<StreamPosition>>,
    pub progress: &'a mut Progress,
    pub connection: ReplicationConnection,
    /// The timeline and the range of WAL that was requested.
    pub leg: Leg,
    pub file: SegmentFile,
    /// The server's `pg_wal`, if the agent can read it.
    pub wal_dir: Option<&'a Path>,
    /// When the last status update was sent.
    pub last_reply: Instant,
    pub slot: &'a str,
    pub temporary_slot: Option<&'a TemporarySlot>,
    pub is_synchronous: bool,
    /// When the stream last started or had no backlog; `None` while it is ending in order to restart.
    pub current_at: Option<Instant>,
    pub archiver: Archiver,
    /// The end of the WAL that this connection has appended to the stream.
    pub streamed_end: Lsn,
    /// Counts only the messages of an asynchronous stream, so a synchronous one never pauses or withholds WAL.
    pub pacing: Pacing,
    pub withheld: Option<Withheld>,
    /// No message is read before this time.
    pub paused_until: Option<Instant>,
    /// Whether WAL has arrived since the server was last asked for a reply.
    pub has_wal_since_request: bool,
}

impl Receiver<'_> {
    /// Streams until the connection should be replaced.
    pub async fn run(mut self) -> Result<EndReason> {
        let reason = self.receive().await;
        self.connection.close().await;
        if reason
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Unavailable)
            && !self.is_synchronous
        {
            // A server that has shut down did not wait for its last WAL to be stored.
            let _ = self.append_withheld().await;
            let _ = tokio::time::timeout(STALL_TIMEOUT, self.writer.flush()).await;
        }
        if reason.is_ok() {
            self.archiver.finish().await?;
        } else {
            // If this fails, the next run archives the segment from the stream.
            let _ = tokio::time::timeout(STALL_TIMEOUT, self.archiver.finish()).await;
        }
        reason
    }

    /// Requests the WAL that follows the received WAL.
    async fn start(&mut self) -> Result<()> {
        let (leg, stored) = (
            Leg {
                from: self.file.end(),
                ..self.leg
            },
            self.progress.reportable(),
        );
        self.current_at = Some(Instant::now());
        let slot = self.temporary_slot.is_none().then_some(self.slot);
        if self.is_synchronous {
            return self.connection.start(slot, leg).await;
        }
        self.progress.slot_start = self.progress.slot_start.max(stored);
        self.connection.start_observing(slot, leg, stored).await
    }

    /// Begins to restart an asynchronous stream if its slot retains a stored segment.
    async fn advance_slot(&mut self) -> Result<()> {
        let boundary = self.file.segment().start();
        let is_due = self.progress.slot_start < boundary && boundary <= self.progress.confirmed;
        if is_due && !self.is_synchronous && self.current_at.take().is_some() {
            self.connection.end_stream().await?;
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<EndReason> {
        self.start().await?;
        let mut ticks = tokio::time::interval_at(Instant::now() + STATUS_INTERVAL, STATUS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let writer = self.writer;
        let mut failed = pin!(writer.failed());
        let (mut last_message, mut last_progress) = (Instant::now(), Instant::now());
        let mut has_started = false;
        loop {
            tokio::select! {
                biased;
                error = &mut failed => return Err(error),
                Ok(()) = self.durable.changed() => {
                    last_progress = Instant::now();
                    if self.update_confirmed() {
                        self.send_status(false).await?;
                    }
                }
                archived = self.archiver.finish(), if self.archiver.is_busy() => archived?,
                _ = ticks.tick() => {
                    // With nothing waiting for an acknowledgement, the stream is idle, not stalled.
                    if *self.durable.borrow() >= writer.position() {
                        last_progress = Instant::now();
                    }
                    if last_progress.elapsed() > STALL_TIMEOUT {
                        return Err(stalled());
                    }
                    if last_message.elapsed() > SILENCE_TIMEOUT {
                        return Err(failure(ErrorKind::Timeout, "the server stopped responding"));
                    }
                    if has_started {
                        self.send_status(true).await?;
                        self.report();
                    }
                    if self.current_at.is_some_and(|at| at.elapsed() > BACKLOG_RESTART_INTERVAL) {
                        self.advance_slot().await?;
                    }
                }
                () = pause(self.withheld.as_ref().map(|withheld| withheld.deadline)) => self.append_withheld().await?,
                () = pause(self.paused_until) => self.paused_until = None,
                message = self.connection.receive(), if self.paused_until.is_none() => {
                    let message = message?;
                    let confirmed_before = self.progress.confirmed;
                    if let Some(reason) = self.handle_message(ServerMessage::parse(&message)?).await? {
                        return Ok(reason);
                    }
                    last_message = Instant::now();
                    if self.progress.confirmed > confirmed_before {
                        last_progress = last_message;
                    }
                    if !has_started {
                        has_started = true;
                        // Request a reply at once. The server's keepalive gives an idle stream its first heartbeat.
                        self.send_status(true).await?;
                    }
                }
            }
        }
    }

    /// Handles one message from the server. Returns a reason if the connection must be replaced.
    async fn handle_message(&mut self, message: ServerMessage<'_>) -> Result<Option<EndReason>> {
        match message {
            ServerMessage::Wal {
                start,
                server_end,
                sent_at,
                bytes,
            } => {
                if start != self.file.end() {
                    let expected = self.file.end();
                    return Err(unavailable(format!(
                        "the server sent WAL at {start} instead of {expected}"
                    )));
                }
                self.progress.server_end = self.progress.server_end.max(server_end);
                self.has_wal_since_request = true;
                let segment = self.file.segment();
                let reason = self.store_wal(bytes, sent_at).await?;
                if !self.is_synchronous {
                    // More WAL may have been written while a segment was archived, or the message waited in the socket.
                    let is_current = self.is_caught_up()
                        && !self.connection.has_input()
                        && segment == self.file.segment()
                        && SystemClock.wall().saturating_sub(sent_at) < CURRENT_AGE_MAX_MS;
                    if self.pacing.should_pause(sent_at, is_current) && self.current_at.is_some() {
                        self.paused_until = Some(Instant::now() + self.pacing.pause());
                    }
                }
                Ok(reason)
            }
            ServerMessage::Keepalive {
                sent_end,
                sent_at,
                wants_reply,
            } => {
                // The server is idle and all its WAL has been received, so the stream is complete up to the keepalive's
                // time.
                if sent_end == self.file.end() && self.is_caught_up() && self.progress.overlap.is_none() {
                    if self.withheld.is_none() {
                        self.align_writer(sent_end).await?;
                    }
                    // After a pause, the server may instead have been unable to send, because the socket was full.
                    let may_be_blocked = self.pacing.is_busy() && self.has_wal_since_request;
                    if !may_be_blocked && self.withheld.is_none() {
                        let time = self.update_complete_time(sent_at);
                        self.writer.heartbeat_at(time);
                        self.pacing.record_idle();
                    }
                    self.current_at = self.current_at.map(|_| Instant::now());
                    self.advance_slot().await?;
                }
                if wants_reply && (!self.is_synchronous || self.last_reply.elapsed() >= REPLY_INTERVAL) {
                    self.send_status(false).await?;
                }
                Ok(None)
            }
            ServerMessage::Error { code, text } => {
                let (error, segment_start) = (server_error(&code, text), self.file.segment().start());
                match error.kind {
                    ErrorKind::NotFound => Ok(Some(EndReason::Removed(segment_start))),
                    // SQLSTATE `object_in_use`: another connection uses the slot.
                    _ if code == "55006" && self.file.end() == self.leg.from => Ok(Some(EndReason::SlotBusy)),
                    _ => Err(error),
                }
            }
            ServerMessage::Done if self.current_at.is_none() => Ok(None),
            ServerMessage::Ready if self.current_at.is_none() => self.start().await.map(|()| None),
            ServerMessage::Done => Err(unavailable(
                "the server ended the stream, usually because it is shutting down",
            )),
            _ => Ok(None),
        }
    }

    /// Adds received WAL to the segment file, in pieces that end at the segment's end and at the overlap's end. A piece
    /// that is new may also be appended to the stream.
    async fn store_wal(&mut self, mut bytes: &[u8], sent_at: UnixMillis) -> Result<Option<EndReason>> {
        while !bytes.is_empty() {
            let start = self.file.end();
            let overlap_len = self
                .progress
                .overlap
                .map(|overlap| overlap.end.0.saturating_sub(start.0));
            let len_max = self.file.missing_len().min(overlap_len.unwrap_or(u64::MAX));
            let (piece, rest) = bytes.split_at(bytes.len().min(APPEND_MAX).min(len_max as usize));
            bytes = rest;
            self.file.push(piece);
            if let Some(overlap) = self.progress.overlap {
                self.check_overlap(overlap).await?;
            } else if let Some(withheld) = &mut self.withheld {
                withheld.sent_at = sent_at;
            } else if self.should_append(start) {
                self.align_writer(start).await?;
                let (time, cursor) = (self.update_complete_time(sent_at), self.file.digest());
                let append = self.writer.append_at(time, piece, Some(&cursor));
                tokio::time::timeout(STALL_TIMEOUT, append)
                    .await
                    .map_err(|_| stalled())??;
                self.streamed_end = self.file.end();
                self.withheld = self
                    .pacing
                    .is_fast
                    .then(|| Withheld::after(&self.file, sent_at, time));
            }
            self.file.flush_if_due().await?;
            if self.file.missing_len() == 0 {
                self.withheld = None;
                self.pacing.record_segment_end(sent_at);
                if let Some(reason) = self.archive_segment().await? {
                    return Ok(Some(reason));
                }
            }
        }
        Ok(None)
    }

    async fn append_withheld(&mut self) -> Result<()> {
        let Some(withheld) = self.withheld.take() else {
            return Ok(());
        };
        self.pacing.is_fast = false;
        let time = self.update_complete_time(withheld.sent_at);
        let append = withheld.append(&self.file, self.writer, time);
        tokio::time::timeout(STALL_TIMEOUT, append)
            .await
            .map_err(|_| stalled())??;
        self.streamed_end = self.file.end();
        Ok(())
    }

    /// Whether the piece that was just received from `start` on belongs in the stream.
    fn should_append(&self, start: Lsn) -> bool {
        let (segment, server_end) = (self.file.segment(), self.progress.server_end);
        let is_being_written = segment.holds(server_end) && self.file.missing_len() > 0;
        let completes_stream = self.leg.to.is_none()
            && self.streamed_end == start
            && start > segment.start()
            && server_end.0.saturating_sub(start.0) <= STREAMED_LAG_MAX;
        is_being_written || completes_stream
    }

    /// Once the WAL up to the journal's end has been received again, checks that it matches the journal.
    async fn check_overlap(&mut self, overlap: Overlap) -> Result<()> {
        if self.file.end() < overlap.end {
            return Ok(());
        }
        if overlap.digest.is_some_and(|digest| digest != self.file.digest()) {
            let detail = format!(
                "the server's WAL in {} differs from the journal",
                self.file.segment()
            );
            return Err(diverged(&self.context.source, &detail));
        }
        self.progress.overlap = None;
        self.update_confirmed();
        self.send_status(false).await
    }

    /// Archives the finished segment after the previous one. Unless the stream has all of it, this waits for that, and
    /// then confirms the segment.
    async fn archive_segment(&mut self) -> Result<Option<EndReason>> {
        let mut archiver = std::mem::take(&mut self.archiver);
        let was_connected = !archiver.is_busy() || self.wait_connected(archiver.finish()).await?;
        if was_connected && self.streamed_end == self.file.end() {
            let finished = self.file.advance(&self.context.dir)?;
            self.archiver.start(
                self.writer.clone(),
                finished,
                self.wal_dir.map(Path::to_owned),
                self.progress.complete_at,
            );
            return Ok(None);
        }
        let (writer, path, end) = (self.writer, self.file.path().to_owned(), self.file.end());
        let name = WalFile::Segment(self.file.segment());
        match self.wal_dir {
            Some(wal_dir) => self.file.copy_mtime(wal_dir).await?,
            // The server has only just finished the segment, so the time of receipt is right. The last message of an
            // asynchronous stream may have waited in the socket.
            None if self.is_synchronous && self.is_caught_up() => {}
            None => {
                self.file
                    .set_mtime_from_commits(self.progress.complete_at)
                    .await?
            }
        }
        let is_connected = self
            .wait_connected(writer.archive(super::archiver::archived(name), &path))
            .await?
            && was_connected;
        tracing::debug!(source = %self.context.source, file = %name, "archived streamed WAL");
        self.progress.confirmed = self.progress.confirmed.max(end);
        if is_connected {
            // The reply of an idle server continues the stream after this segment.
            self.send_status(self.is_caught_up()).await?;
        }
        if !is_connected || self.leg.to == Some(end) {
            return Ok(Some(EndReason::ResumeAt(end)));
        }
        self.file.advance(&self.context.dir)?;
        Ok(None)
    }

    /// Waits until a segment is archived, and returns whether the connection is still open.
    async fn wait_connected(&mut self, archived: impl Future<Output = Result<()>>) -> Result<bool> {
        let mut archived = pin!(archived);
        let limit = if self.is_synchronous {
            STALL_TIMEOUT
        } else {
            ASYNCHRONOUS_ARCHIVE_TIMEOUT
        };
        // If archiving outlasts the limit or the connection, disconnect and let it finish afterwards.
        tokio::select! {
            result = &mut archived => return result.map(|()| true),
            _ = tokio::time::timeout(limit, self.keep_alive()) => {}
        }
        self.connection.close().await;
        archived.await?;
        self.report();
        Ok(false)
    }

    /// Keeps sending confirmations of earlier records while a segment is archived. Returns only if the connection
    /// fails.
    async fn keep_alive(&mut self) {
        loop {
            tokio::select! {
                Ok(()) = self.durable.changed() => {}
                () = tokio::time::sleep(STATUS_INTERVAL) => {}
            }
            self.update_confirmed();
            self.report();
            if self.send_status(false).await.is_err() {
                return;
            }
        }
    }

    /// Moves the writer to `at`, after a timeline switch or after segments that were stored only as files.
    async fn align_writer(&mut self, at: Lsn) -> Result<()> {
        let position = self.stream_position(at);
        if self.writer.position() == Some(position) {
            return Ok(());
        }
        if at != self.file.segment().start() {
            return Err(fault::internal(format!(
                "the WAL stream would have a hole before {at}"
            )));
        }
        let time = self.progress.complete_at.unwrap_or_else(|| self.writer.now());
        let switch = self.writer.switch_at(time, position, None);
        tokio::time::timeout(STALL_TIMEOUT, switch)
            .await
            .map_err(|_| stalled())?
    }

    /// Advances the confirmed position to the one that the controllers have acknowledged. Returns whether it advanced.
    fn update_confirmed(&mut self) -> bool {
        let durable = *self.durable.borrow();
        // Accept the acknowledged position only under two conditions. This connection must have received the WAL up to
        // it, so that the journal's old end is not confirmed before the server has sent the same bytes again. It must
        // also be inside the current segment or appended by this connection, because a finished segment that is received
        // again is compared with the journal only when it is archived.
        let received = self.stream_position(self.leg.from)..=self.stream_position(self.file.end());
        let is_verified = |lsn| self.file.segment().holds(lsn) || lsn <= self.streamed_end;
        match durable.filter(|durable| received.contains(durable) && is_verified(Lsn(durable.offset))) {
            Some(durable) if durable.offset > self.progress.confirmed.0 => {
                self.progress.confirmed = Lsn(durable.offset);
                true
            }
            _ => false,
        }
    }

    /// Sends a status update, unless the stream is ending.
    async fn send_status(&mut self, wants_reply: bool) -> Result<()> {
        let (received, confirmed) = (self.file.end(), self.progress.reportable());
        self.temporary_slot.inspect(|slot| slot.advance(confirmed));
        self.last_reply = Instant::now();
        self.has_wal_since_request &= !wants_reply;
        match self.current_at {
            None => Ok(()),
            Some(_) if self.is_synchronous => self.connection.confirm(confirmed, wants_reply).await,
            Some(_) => {
                self.connection
                    .report_progress(received, confirmed, wants_reply)
                    .await
            }
        }
    }

    /// Whether all of the server's WAL has been received.
    fn is_caught_up(&self) -> bool {
        self.leg.to.is_none() && self.file.end() >= self.progress.server_end
    }

    /// Returns the time up to which every commit has been received, by the controllers' clock. It advances to the
    /// message's send time only if all of the server's WAL has been received.
    fn update_complete_time(&mut self, sent_at: UnixMillis) -> UnixMillis {
        // The message may have waited in the socket. Its age is measured by the server's clock. If that clock is
        // slow, the stream only appears older than it is.
        let age = SystemClock.wall().saturating_sub(sent_at);
        let sent = self.writer.now().saturating_sub(age);
        if self.is_caught_up() {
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

    fn report(&self) {
        // WAL that is only in the segment file is not stored yet. The writer adds what it has not sent.
        let stored_end = self.streamed_end.max(self.progress.confirmed).max(self.leg.from);
        let lag = self.progress.server_end.bytes_since(stored_end);
        self.context.report(|report| {
            report.state = FollowerState::Streaming;
            report.lag_bytes = lag.unwrap_or(0);
            report.detail = format!("timeline {}", self.leg.timeline);
        });
    }
}

/// Returns at `until`, and never if that is `None`.
async fn pause(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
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

fn stalled() -> Fault {
    failure(
        ErrorKind::Timeout,
        "the controllers are not acknowledging WAL; the agent has disconnected from the server, whose slot retains it",
    )
}
