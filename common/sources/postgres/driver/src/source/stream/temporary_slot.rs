//! A replication slot that ends with the agent, for a server that does not limit the WAL of its slots.
//!
//! A connection of its own holds the slot, so that it outlasts the stream during an outage of the controllers. While the
//! agent is stopped, only `wal_keep_size` retains WAL. A reader of `pg_wal` uses the same connection, because before
//! version 16, each commit wakes every replication connection.

use super::slot::AUXILIARY_NAME;
use crate::{
    config::ServerSettings,
    source::connection::{ReplicationConnection, unavailable},
};
use holdfast_core::{Fault, Result};
use holdfast_postgres::{Lsn, SegmentSize, ServerIdentity};
use std::time::Duration;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior},
};

/// How often an idle connection shows that the agent is running.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Releases the slot of a frozen agent.
const IDLE_OPTION: &str = "-c idle_session_timeout=120s";
/// The first version with that setting, as in `server_version_num`.
const IDLE_OPTION_SINCE: u32 = 140_000;

/// What the connection that holds the slot is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    /// Only for the slot.
    Auxiliary,
    /// Also for a reader of `pg_wal`. It has the stream's `application_name`.
    Reader,
}

/// Receives the server's reply to `IDENTIFY_SYSTEM`.
type Query = oneshot::Sender<ServerIdentity>;

/// The server drops the slot shortly after the last clone of this value is dropped.
#[derive(Clone)]
pub(super) struct TemporarySlot {
    pub holder: Holder,
    stored: watch::Sender<Lsn>,
    queries: mpsc::Sender<Query>,
    segment_size: SegmentSize,
}

impl TemporarySlot {
    pub async fn create(
        settings: &ServerSettings,
        name: &str,
        version: u32,
        segment_size: SegmentSize,
        holder: Holder,
    ) -> Result<Self> {
        let mut settings = settings.clone();
        if version >= IDLE_OPTION_SINCE {
            let options = format!("{} {IDLE_OPTION}", settings.get_options().unwrap_or_default());
            settings.options(options);
        }
        let application = match holder {
            Holder::Auxiliary => AUXILIARY_NAME,
            Holder::Reader => name,
        };
        let mut connection = ReplicationConnection::connect(&settings, application).await?;
        connection.create_temporary_slot(name).await?;
        let (stored, positions) = watch::channel(Lsn::ZERO);
        let (queries, received) = mpsc::channel(1);
        let name = name.to_owned();
        tokio::spawn(async move {
            if let Err(error) = hold(&mut connection, &name, positions, received).await {
                tracing::info!(%error, slot = name, "the temporary replication slot has ended");
            }
            connection.close().await;
        });
        Ok(Self {
            holder,
            stored,
            queries,
            segment_size,
        })
    }

    /// Releases the segments before the one that contains `stored`. A reader's connection reports every position.
    pub fn advance(&self, stored: Lsn) {
        self.stored.send_if_modified(|last| {
            let is_due = match self.holder {
                Holder::Auxiliary => self.segment_size.number_at(stored) > self.segment_size.number_at(*last),
                Holder::Reader => stored > *last,
            };
            if is_due {
                *last = stored;
            }
            is_due
        });
    }

    /// Asks the server for its timeline and the end of its flushed WAL. Cancel-safe.
    pub async fn identify(&self) -> Result<ServerIdentity> {
        let (query, reply) = oneshot::channel();
        self.queries.send(query).await.map_err(|_| ended())?;
        reply.await.map_err(|_| ended())
    }
}

fn ended() -> Fault {
    unavailable("the connection that holds the replication slot has ended")
}

async fn hold(
    connection: &mut ReplicationConnection,
    name: &str,
    mut positions: watch::Receiver<Lsn>,
    mut queries: mpsc::Receiver<Query>,
) -> Result<()> {
    let mut pings = tokio::time::interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            query = queries.recv() => {
                let Some(query) = query else { return Ok(()) };
                let _ = query.send(connection.identify().await?);
                continue;
            }
            Ok(()) = positions.changed() => {}
            _ = pings.tick() => {}
        }
        // Repeating the position keeps `idle_replication_slot_timeout` from invalidating the slot.
        let stored = *positions.borrow_and_update();
        match stored {
            Lsn::ZERO => drop(connection.identify().await?),
            _ => connection.report_once(Some(name), stored, stored).await?,
        }
    }
}
