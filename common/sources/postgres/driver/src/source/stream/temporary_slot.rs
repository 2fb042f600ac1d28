//! A replication slot that ends with the agent, for a server that does not limit the WAL of its slots.
//!
//! A connection of its own holds the slot, so that it outlasts the stream during an outage of the controllers. While the
//! agent is stopped, only `wal_keep_size` retains WAL.

use super::slot::AUXILIARY_NAME;
use crate::{config::ServerSettings, source::connection::ReplicationConnection};
use holdfast_core::Result;
use holdfast_postgres::{Lsn, SegmentSize};
use std::time::Duration;
use tokio::sync::watch;

/// How often an idle connection shows that the agent is running.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Releases the slot of a frozen agent.
const IDLE_OPTION: &str = "-c idle_session_timeout=120s";
/// The first version with that setting, as in `server_version_num`.
const IDLE_OPTION_SINCE: u32 = 140_000;

/// The server drops the slot shortly after the last clone of this value is dropped.
#[derive(Clone)]
pub(super) struct TemporarySlot {
    stored: watch::Sender<Lsn>,
    segment_size: SegmentSize,
}

impl TemporarySlot {
    pub async fn create(
        settings: &ServerSettings,
        name: &str,
        version: u32,
        segment_size: SegmentSize,
    ) -> Result<Self> {
        let mut settings = settings.clone();
        if version >= IDLE_OPTION_SINCE {
            let options = format!("{} {IDLE_OPTION}", settings.get_options().unwrap_or_default());
            settings.options(options);
        }
        let mut connection = ReplicationConnection::connect(&settings, AUXILIARY_NAME).await?;
        connection.create_temporary_slot(name).await?;
        let (stored, positions) = watch::channel(Lsn::ZERO);
        let name = name.to_owned();
        tokio::spawn(async move {
            if let Err(error) = hold(&mut connection, &name, positions).await {
                tracing::info!(%error, slot = name, "the temporary replication slot has ended");
            }
            connection.close().await;
        });
        Ok(Self { stored, segment_size })
    }

    /// Releases the segments before the one that contains `stored`.
    pub fn advance(&self, stored: Lsn) {
        self.stored.send_if_modified(|last| {
            let is_due = self.segment_size.number_at(stored) > self.segment_size.number_at(*last);
            if is_due {
                *last = stored;
            }
            is_due
        });
    }
}

async fn hold(
    connection: &mut ReplicationConnection,
    name: &str,
    mut positions: watch::Receiver<Lsn>,
) -> Result<()> {
    loop {
        if let Ok(Err(_)) = tokio::time::timeout(PING_INTERVAL, positions.changed()).await {
            return Ok(());
        }
        // Repeating the position keeps `idle_replication_slot_timeout` from invalidating the slot.
        let stored = *positions.borrow_and_update();
        match stored {
            Lsn::ZERO => drop(connection.identify().await?),
            _ => connection.report_once(Some(name), stored, stored).await?,
        }
    }
}
