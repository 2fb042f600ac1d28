//! Reads the WAL of an asynchronous stream from the server's own files.
//!
//! A WAL sender would send a message for each commit, which costs more than compressing the WAL. The connection
//! therefore only asks how far the WAL is flushed, and reports the stored position.

use super::{
    slot::AUXILIARY_NAME,
    store::{EndReason, WalStore},
    temporary_slot::{Holder, TemporarySlot},
    wal_files::WalFiles,
};
use crate::{
    config::ServerSettings,
    source::connection::{ReplicationConnection, sql_state, unavailable},
};
use bytes::BytesMut;
use holdfast_core::{Clock as _, ErrorKind, Fault, Result, SystemClock, UnixMillis};
use holdfast_engine::blocking::blocking;
use holdfast_postgres::Lsn;
use std::{mem, time::Duration};
use tokio::time::{Instant, MissedTickBehavior, sleep};
use tokio_postgres::error::SqlState;

/// How often new WAL is read. Each read costs one sync at the controllers, and the recovery point stays under a second.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The minimum interval between the heartbeats of an idle server.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(750);
/// How often unchanged positions are reported, so that `idle_replication_slot_timeout` does not invalidate the slot.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How often, and for how long, the files of a server that is shutting down are read.
const SHUTDOWN_POLL: Duration = Duration::from_millis(100);
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(600);

/// The connection through which the reader reaches the server.
enum Link<'a> {
    Own(Box<ReplicationConnection>),
    Slot(&'a TemporarySlot),
}

/// Follows the server's current timeline.
pub(super) struct Reader<'a> {
    store: WalStore<'a>,
    files: &'a WalFiles,
    settings: &'a ServerSettings,
    link: Link<'a>,
    /// Why the connection is no longer usable.
    failure: Option<Fault>,
    /// The stored position that was reported last, and when.
    reported: Option<(Lsn, Instant)>,
    buffer: BytesMut,
}

impl<'a> Reader<'a> {
    pub async fn new(
        store: WalStore<'a>,
        files: &'a WalFiles,
        settings: &'a ServerSettings,
        mut connection: ReplicationConnection,
    ) -> Self {
        let link = match store.temporary_slot() {
            Some(slot) if slot.holder == Holder::Reader => {
                connection.close().await;
                Link::Slot(slot)
            }
            _ => Link::Own(Box::new(connection)),
        };
        Self {
            store,
            files,
            settings,
            link,
            failure: None,
            reported: None,
            buffer: BytesMut::new(),
        }
    }

    /// Reads until a segment is missing or something fails.
    pub async fn run(mut self) -> Result<EndReason> {
        let reason = self.follow().await;
        if let Link::Own(connection) = &mut self.link {
            connection.close().await;
        }
        if self
            .failure
            .as_ref()
            .is_some_and(|error| error.kind == ErrorKind::Unavailable)
            && let Err(error) = self.store_last_wal().await
        {
            tracing::warn!(source = %self.store.context.source, %error, "cannot store the last WAL of a server that has stopped");
        }
        self.store.close(reason).await
    }

    async fn follow(&mut self) -> Result<EndReason> {
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut appended_at: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                changed = self.store.changed() => changed?,
                _ = polls.tick() => {
                    let (asked_at, before) = (SystemClock.wall(), self.store.end());
                    let flushed = self.flushed_end().await?;
                    if let Some(reason) = self.store_until(flushed, asked_at).await? {
                        return Ok(reason);
                    }
                    if flushed > before {
                        appended_at = Some(Instant::now());
                    }
                    if appended_at.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
                        self.store.heartbeat(asked_at).await?;
                        appended_at = Some(Instant::now());
                    }
                    self.store.tick()?;
                }
            }
            self.report_positions().await;
        }
    }

    async fn flushed_end(&mut self) -> Result<Lsn> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        let server = match &mut self.link {
            Link::Own(connection) => connection.identify().await,
            Link::Slot(slot) => slot.identify().await,
        };
        let server = server.inspect_err(|error| self.failure = Some(error.clone()))?;
        if server.timeline != self.store.leg.timeline || server.position < self.store.end() {
            return Err(unavailable("the server's timeline has changed"));
        }
        Ok(server.position)
    }

    /// Stores the WAL before `end`, which was the end of the WAL at `time`. Returns a reason if some of it was removed.
    async fn store_until(&mut self, end: Lsn, time: UnixMillis) -> Result<Option<EndReason>> {
        self.store.see_server_end(end);
        while self.store.end() < end {
            let (files, segment, start) = (self.files.clone(), self.store.segment(), self.store.end());
            let mut buffer = mem::take(&mut self.buffer);
            buffer.resize(self.store.capacity().min((end.0 - start.0) as usize), 0);
            let read = blocking(move || Ok(files.read(segment, start, &mut buffer)?.then_some(buffer)));
            let Some(buffer) = read.await? else {
                return Ok(Some(EndReason::Removed(segment.start())));
            };
            let bytes = buffer.freeze();
            self.store.add(bytes.clone(), time).await?;
            self.buffer = bytes.try_into_mut().unwrap_or_default();
            while self.store.must_wait() {
                self.store.changed().await?;
                self.store.report();
                self.report_positions().await;
            }
        }
        self.store.send_now();
        Ok(None)
    }

    /// Stores what a server has written since the connection ended. A shutdown ends it before the last checkpoint.
    async fn store_last_wal(&mut self) -> Result<()> {
        // A server that still runs may have written WAL that it does not count as flushed yet.
        match ReplicationConnection::connect(self.settings, AUXILIARY_NAME).await {
            Ok(mut connection) => {
                connection.close().await;
                return Ok(());
            }
            Err(error) if error.kind != ErrorKind::Unavailable => return Err(error),
            Err(error) if sql_state(&error).is_some_and(|code| *code != SqlState::CANNOT_CONNECT_NOW) => {
                return Ok(());
            }
            Err(_) => {}
        }
        let deadline = Instant::now() + SHUTDOWN_WAIT_MAX;
        loop {
            let (files, segment, time) = (self.files.clone(), self.store.segment(), SystemClock.wall());
            // In this order, the last search follows the last write.
            let (is_stopping, end) =
                blocking(move || Ok((files.is_stopping(), files.durable_end(segment)?))).await?;
            let removed = self.store_until(end.unwrap_or(Lsn::ZERO), time).await?;
            if !is_stopping || removed.is_some() || Instant::now() > deadline {
                return Ok(());
            }
            sleep(SHUTDOWN_POLL).await;
        }
    }

    /// Advances the slot, and shows the positions in `pg_stat_replication`. The next poll returns a failure.
    async fn report_positions(&mut self) {
        let (received, stored) = (self.store.end(), self.store.release_wal());
        let Link::Own(connection) = &mut self.link else {
            return;
        };
        let is_known =
            (self.reported).is_some_and(|(last, at)| last == stored && at.elapsed() < REPORT_INTERVAL);
        if is_known || self.failure.is_some() {
            return;
        }
        self.reported = Some((stored, Instant::now()));
        let slot = self.store.own_slot();
        match connection.report_once(slot, received, stored).await {
            Ok(()) => self.store.slot_has_advanced(stored),
            Err(error) => self.failure = Some(error),
        }
    }
}
