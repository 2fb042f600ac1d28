//! Streams WAL as an *observer*: a client that the server never counts as a standby, and does not wait for.
//!
//! Whatever `synchronous_standby_names` lists, the server ignores a client that has no flush position or is still
//! catching up. However, only a flush position advances a slot that is in use. An observer therefore sends one together
//! with `START_REPLICATION`, and withdraws it in the same packet. The WAL sender starts in the state `catchup`, and
//! handles all pending messages before it can leave that state. To advance the slot again, the observer repeats the
//! command.

use super::{ReplicationConnection, connection_error, start_command, with_timeout};
use crate::config::ServerSettings;
use bytes::BytesMut;
use holdfast_core::{Clock as _, Result, SystemClock};
use holdfast_postgres::{Leg, Lsn, standby_status};
use postgres_protocol::message::frontend;
use std::ops::Range;

/// Limits how long a frozen or unreachable agent delays a shutdown. A running agent reports every second.
const TIMEOUT_OPTION: &str = "-c wal_sender_timeout=5s";
/// The offsets of the write and the flush position in a status update.
const WRITE_FIELD: Range<usize> = 6..14;
const FLUSH_FIELD: Range<usize> = 14..22;

/// Returns the settings of an observer's connection. Options in `agent.toml` take precedence.
pub(in crate::source) fn observer_settings(settings: &ServerSettings) -> ServerSettings {
    let options = format!("{TIMEOUT_OPTION} {}", settings.get_options().unwrap_or_default());
    let mut settings = settings.clone();
    settings.options(options);
    settings
}

impl ReplicationConnection {
    /// Like [`Self::start`], and advances the slot to `stored`, unless that is zero.
    pub async fn start_observing(&mut self, slot: Option<&str>, leg: Leg, stored: Lsn) -> Result<()> {
        let mut out = BytesMut::new();
        frontend::query(&start_command(slot, leg), &mut out).map_err(connection_error)?;
        out.extend(advance_messages(stored));
        with_timeout(self.send(&out)).await
    }

    /// Reports positions without receiving WAL, and advances `slot` to `stored`. No other connection may use the slot.
    pub async fn report_once(&mut self, slot: Option<&str>, received: Lsn, stored: Lsn) -> Result<()> {
        let mut out = BytesMut::new();
        let slot = slot.map(|slot| format!("SLOT {slot} ")).unwrap_or_default();
        // The stream ends before the server has sent any WAL.
        let command = format!("START_REPLICATION {slot}PHYSICAL {received}");
        frontend::query(&command, &mut out).map_err(connection_error)?;
        out.extend(standby_status(stored, SystemClock.wall(), false));
        out.extend(progress_message(received, stored, false));
        frontend::copy_done(&mut out);
        with_timeout(async {
            self.send(&out).await?;
            self.result(None).await.map(drop)
        })
        .await
    }

    /// Reports `received` as the write position, which completes a shutdown, and `stored` as the replay position.
    pub async fn report_progress(&mut self, received: Lsn, stored: Lsn, wants_reply: bool) -> Result<()> {
        with_timeout(self.send(&progress_message(received, stored, wants_reply))).await
    }

    /// Asks the server to end the stream. More WAL may arrive before `Ready`. A server that is shutting down closes the
    /// connection instead.
    pub async fn end_stream(&mut self) -> Result<()> {
        let mut out = BytesMut::new();
        frontend::copy_done(&mut out);
        with_timeout(self.send(&out)).await
    }
}

/// Two status updates: one advances the slot, and the other withdraws the flush position.
pub(super) fn advance_messages(stored: Lsn) -> Vec<u8> {
    let advance = standby_status(stored, SystemClock.wall(), false);
    [advance, progress_message(stored, stored, false)].concat()
}

fn progress_message(received: Lsn, stored: Lsn, wants_reply: bool) -> Vec<u8> {
    let mut message = standby_status(stored, SystemClock.wall(), wants_reply);
    message[WRITE_FIELD].copy_from_slice(&received.0.to_be_bytes());
    message[FLUSH_FIELD].fill(0);
    message
}
