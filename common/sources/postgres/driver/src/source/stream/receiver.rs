//! Receives the WAL of one timeline from a WAL sender, and confirms to the server what is durable.
//!
//! An asynchronous stream is an observer (`connection/observer.rs`), so its confirmations release no commits.

use super::store::{EndReason, STALL_TIMEOUT, WalStore};
use crate::source::connection::{ReplicationConnection, failure, server_error, unavailable};
use bytes::{Bytes, BytesMut};
use holdfast_core::{ErrorKind, Result, UnixMillis};
use holdfast_engine::journal::APPEND_MAX;
use holdfast_postgres::{Leg, Lsn, ServerMessage};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, sleep_until, timeout};

/// The interval of status updates, and of heartbeats on an idle server.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long an asynchronous stream collects messages, so that their WAL is compressed and sent together.
const COLLECT_INTERVAL: Duration = Duration::from_millis(250);
/// An asynchronous stream disconnects while a segment takes longer than this to archive, because it cannot notice a
/// shutdown meanwhile.
const ASYNCHRONOUS_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an asynchronous stream is restarted while it has a backlog. This advances the slot, and ends the stream if
/// the server is shutting down.
const BACKLOG_RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// A WAL sender leaves a segment open with each restart, so the connection is replaced after this many.
const STARTS_MAX: usize = 16;
/// Maximum time without a message from the server, which is asked for a reply every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between replies that report no progress. A server that is shutting down requests another reply as
/// soon as it receives one.
const REPLY_INTERVAL: Duration = Duration::from_millis(100);

/// The stream of one connection.
pub(super) struct Receiver<'a> {
    store: WalStore<'a>,
    connection: ReplicationConnection,
    /// When the last status update was sent, and the position that it confirmed.
    last_reply: (Instant, Lsn),
    /// When the stream last started or had no backlog; `None` while it is ending in order to restart.
    current_at: Option<Instant>,
    start_count: usize,
    /// The WAL of an asynchronous stream that follows the stored WAL.
    collected: BytesMut,
    /// When the server sent the last part of it.
    collected_at: UnixMillis,
    /// When it must be stored.
    deadline: Instant,
}

impl<'a> Receiver<'a> {
    pub fn new(store: WalStore<'a>, connection: ReplicationConnection) -> Self {
        Self {
            store,
            connection,
            last_reply: (Instant::now(), Lsn::ZERO),
            current_at: None,
            start_count: 0,
            collected: BytesMut::new(),
            collected_at: 0,
            deadline: Instant::now(),
        }
    }

    /// Streams until the connection should be replaced.
    pub async fn run(mut self) -> Result<EndReason> {
        let reason = self.receive().await;
        self.connection.close().await;
        if reason
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Unavailable)
        {
            // A server that has shut down did not wait for an observer to store its last WAL.
            self.current_at = None;
            let _ = timeout(STALL_TIMEOUT, self.store_collected()).await;
        }
        self.store.close(reason).await
    }

    /// The position after the last received byte.
    fn end(&self) -> Lsn {
        Lsn(self.store.end().0 + self.collected.len() as u64)
    }

    /// Requests the WAL that follows the received WAL.
    async fn start(&mut self) -> Result<()> {
        let leg = Leg {
            from: self.end(),
            ..self.store.leg
        };
        self.current_at = Some(Instant::now());
        self.start_count += 1;
        if self.store.is_synchronous() {
            return self.connection.start(self.store.own_slot(), leg).await;
        }
        let stored = self.store.release_wal();
        self.store.slot_has_advanced(stored);
        self.connection
            .start_observing(self.store.own_slot(), leg, stored)
            .await
    }

    /// Begins to restart an asynchronous stream if its slot retains a stored segment.
    async fn advance_slot(&mut self) -> Result<()> {
        if self.store.can_advance_slot() && !self.store.is_synchronous() && self.current_at.take().is_some() {
            self.connection.end_stream().await?;
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<EndReason> {
        self.start().await?;
        let mut ticks = tokio::time::interval_at(Instant::now() + STATUS_INTERVAL, STATUS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_message = Instant::now();
        let mut has_started = false;
        loop {
            tokio::select! {
                biased;
                changed = self.store.changed() => changed?,
                _ = ticks.tick() => {
                    if last_message.elapsed() > SILENCE_TIMEOUT {
                        return Err(failure(ErrorKind::Timeout, "the server stopped responding"));
                    }
                    if has_started {
                        self.store.tick()?;
                        self.send_status(true).await?;
                    }
                    if self.current_at.is_some_and(|at| at.elapsed() > BACKLOG_RESTART_INTERVAL) {
                        self.advance_slot().await?;
                    }
                }
                () = sleep_until(self.deadline), if !self.collected.is_empty() => {
                    if let Some(reason) = self.store_collected().await? {
                        return Ok(reason);
                    }
                }
                message = self.connection.receive() => {
                    if let Some(reason) = self.handle_message(&message?).await? {
                        return Ok(reason);
                    }
                    last_message = Instant::now();
                    if !has_started {
                        has_started = true;
                        // Request a reply at once. The server's keepalive gives an idle stream its first heartbeat.
                        self.send_status(true).await?;
                    }
                }
            }
            if has_started && self.store.release_wal() > self.last_reply.1 {
                self.send_status(false).await?;
            }
        }
    }

    /// Handles one message from the server. Returns a reason if the connection must be replaced.
    async fn handle_message(&mut self, message: &Bytes) -> Result<Option<EndReason>> {
        match ServerMessage::parse(message)? {
            ServerMessage::Wal {
                start,
                server_end,
                sent_at,
                bytes,
            } => {
                if start != self.end() {
                    let expected = self.end();
                    return Err(unavailable(format!(
                        "the server sent WAL at {start} instead of {expected}"
                    )));
                }
                self.store.see_server_end(server_end);
                if self.store.is_synchronous() {
                    return self.store_wal(message.slice_ref(bytes), sent_at).await;
                }
                if self.collected.is_empty() {
                    self.deadline = Instant::now() + COLLECT_INTERVAL;
                }
                self.collected.extend_from_slice(bytes);
                self.collected_at = sent_at;
                let is_leg_complete = self.store.leg.to.is_some_and(|to| self.end() >= to);
                if self.collected.len() >= APPEND_MAX || is_leg_complete {
                    return self.store_collected().await;
                }
                Ok(None)
            }
            ServerMessage::Keepalive {
                sent_end,
                sent_at,
                wants_reply,
            } => {
                if sent_end == self.end() {
                    if let Some(reason) = self.store_collected().await? {
                        return Ok(Some(reason));
                    }
                    // The server is idle and all its WAL has been received, so the stream is complete up to the
                    // keepalive's time.
                    if self.store.is_caught_up() {
                        self.store.heartbeat(sent_at).await?;
                        self.current_at = self.current_at.map(|_| Instant::now());
                        self.advance_slot().await?;
                    }
                }
                if wants_reply
                    && (!self.store.is_synchronous() || self.last_reply.0.elapsed() >= REPLY_INTERVAL)
                {
                    self.send_status(false).await?;
                }
                Ok(None)
            }
            ServerMessage::Error { code, text } => {
                let (error, is_at_start) = (server_error(&code, text), self.end() == self.store.leg.from);
                match error.kind {
                    ErrorKind::NotFound => {
                        let reason = self.store_collected().await?;
                        Ok(reason.or(Some(EndReason::Removed(self.store.segment().start()))))
                    }
                    // SQLSTATE `object_in_use`: another connection uses the slot.
                    _ if code == "55006" && is_at_start => Ok(Some(EndReason::SlotBusy)),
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

    async fn store_collected(&mut self) -> Result<Option<EndReason>> {
        let bytes = self.collected.split().freeze();
        let reason = self.store_wal(bytes, self.collected_at).await?;
        // While more is waiting, it can share the controllers' sync.
        if self.store.is_caught_up() {
            self.store.send_now();
        }
        Ok(reason)
    }

    /// Returns a reason if the connection must be replaced. The rest of `bytes` is then received again.
    async fn store_wal(&mut self, mut bytes: Bytes, sent_at: UnixMillis) -> Result<Option<EndReason>> {
        while !bytes.is_empty() {
            let part = bytes.split_to(self.store.capacity().min(bytes.len()));
            self.store.add(part, sent_at).await?;
            let is_connected = self.wait_for_archive().await?;
            let is_due_for_replacement =
                self.start_count > STARTS_MAX && self.store.end() == self.store.segment().start();
            if !is_connected || is_due_for_replacement || self.store.leg.to == Some(self.store.end()) {
                return Ok(Some(EndReason::ResumeAt(self.store.end())));
            }
        }
        Ok(None)
    }

    /// Waits until more WAL may be added, and keeps confirming earlier WAL. Returns false, and disconnects, if that
    /// outlasts the limit or the connection.
    async fn wait_for_archive(&mut self) -> Result<bool> {
        if !self.store.must_wait() {
            return Ok(true);
        }
        let limit = if self.store.is_synchronous() {
            STALL_TIMEOUT
        } else {
            ASYNCHRONOUS_ARCHIVE_TIMEOUT
        };
        let (started, mut is_connected) = (Instant::now(), true);
        while self.store.must_wait() {
            timeout(STATUS_INTERVAL, self.store.changed())
                .await
                .unwrap_or(Ok(()))?;
            self.store.report();
            // The reply of an idle server continues the stream after this segment.
            let wants_reply = self.store.is_caught_up() && !self.store.must_wait();
            if is_connected && (started.elapsed() >= limit || self.send_status(wants_reply).await.is_err()) {
                self.connection.close().await;
                is_connected = false;
            }
        }
        Ok(is_connected)
    }

    /// Sends a status update, unless the stream is ending.
    async fn send_status(&mut self, wants_reply: bool) -> Result<()> {
        let (received, confirmed) = (self.end(), self.store.release_wal());
        self.last_reply = (Instant::now(), confirmed);
        match self.current_at {
            None => Ok(()),
            Some(_) if self.store.is_synchronous() => self.connection.confirm(confirmed, wants_reply).await,
            Some(_) => {
                self.connection
                    .report_progress(received, confirmed, wants_reply)
                    .await
            }
        }
    }
}
