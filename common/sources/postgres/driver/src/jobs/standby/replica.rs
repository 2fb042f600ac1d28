//! Queries the server of a `[standby.NAME]` section for its replication state.

use crate::{
    config::StandbyConfig,
    source::{Session, column},
};
use holdfast_core::{ErrorKind, Result, UnixMillis, fault};
use holdfast_postgres::{Lsn, SegmentSize};
use std::{path::Path, sync::Arc, time::Duration};

/// Timeout for connecting and querying together.
const TIMEOUT: Duration = Duration::from_secs(10);
const ACTION: &str = "query the standby";
const QUERY: &str = "SELECT current_setting('data_directory'), pg_is_in_recovery(), \
    current_setting('transaction_read_only') = 'off', current_setting('synchronous_standby_names'), \
    coalesce(r.status = 'streaming', false), \
    (greatest(r.latest_end_lsn, pg_last_wal_receive_lsn()) - pg_last_wal_replay_lsn())::int8, \
    pg_last_wal_receive_lsn()::text, pg_last_wal_replay_lsn()::text, \
    floor(extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::int8, \
    floor(extract(epoch FROM c.checkpoint_time) * 1000)::int8, floor(extract(epoch FROM now()) * 1000)::int8, \
    'host=' || quote_literal(r.sender_host) || ' port=' || r.sender_port, \
    CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END, \
    (greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0'::pg_lsn)::int8, \
    (SELECT bytes_per_wal_segment::int8 FROM pg_control_init()), \
    CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END, \
    (SELECT system_identifier FROM pg_control_system()) \
    FROM pg_control_checkpoint() c LEFT JOIN pg_stat_wal_receiver r ON true";

/// The replication state of a server that is or was a standby.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "independent columns of one query")]
pub struct Replica {
    pub is_standby: bool,
    pub accepts_writes: bool,
    /// `None` on a standby.
    pub timeline: Option<u32>,
    pub system_id: u64,
    /// `synchronous_standby_names`, which takes effect once the server is a primary.
    pub standby_names: String,
    pub is_streaming: bool,
    /// Replay was paused by a user, or by the server because the primary raised a limit such as `max_connections`.
    pub is_paused: bool,
    /// The end of the server's WAL, whether streamed or restored.
    pub wal_end: Option<Lsn>,
    pub segment_size: Option<SegmentSize>,
    /// Bytes of WAL that the primary has announced and the standby has not replayed yet.
    pub lag_bytes: u64,
    /// The host and port that the server streams from, as a connection string.
    pub sender: Option<String>,
    /// The last LSN received by streaming.
    pub received: Option<String>,
    /// The last LSN replayed.
    pub replayed: Option<String>,
    /// `None` if no commit was replayed since the server started.
    pub last_commit_at: Option<UnixMillis>,
    /// On a standby, when the primary began the last replayed checkpoint. All earlier commits are replayed.
    pub checkpoint_at: UnixMillis,
    /// The current time on the server's clock.
    pub now: UnixMillis,
}

impl Replica {
    /// Queries the server. Fails if it does not respond, or does not run in the section's data directory.
    pub async fn query(section: &StandbyConfig) -> Result<Self> {
        let result = tokio::time::timeout(TIMEOUT, Self::query_without_timeout(section)).await;
        result.unwrap_or_else(|_| Err(fault::server(ErrorKind::Timeout, ACTION, "it did not respond")))
    }

    async fn query_without_timeout(section: &StandbyConfig) -> Result<Self> {
        let settings = section.local().server_settings()?;
        let session = Session::open(&settings, &Arc::default()).await?;
        let row = session.last_row(ACTION, QUERY).await?;
        let actual = Path::new(column::<&str>(&row, 0)?);
        let expected = section.data_dir.canonicalize().ok();
        if expected.is_none() || actual.canonicalize().ok() != expected {
            return Err(fault::invalid(format!(
                "the standby's `connection` in agent.toml reaches the server in {}, not the one in {}",
                actual.display(),
                section.data_dir.display()
            )));
        }
        let number = |index| -> Result<Option<u64>> {
            Ok(column::<Option<i64>>(&row, index)?.and_then(|value| u64::try_from(value).ok()))
        };
        Ok(Self {
            is_standby: column(&row, 1)?,
            accepts_writes: column(&row, 2)?,
            timeline: column::<Option<&str>>(&row, 15)?.and_then(|hex| u32::from_str_radix(hex, 16).ok()),
            system_id: column::<i64>(&row, 16)?.cast_unsigned(),
            standby_names: column(&row, 3)?,
            is_streaming: column(&row, 4)?,
            is_paused: column(&row, 12)?,
            wal_end: number(13)?.map(Lsn),
            segment_size: number(14)?.and_then(|bytes| SegmentSize::new(bytes).ok()),
            lag_bytes: number(5)?.unwrap_or_default(),
            sender: column(&row, 11)?,
            received: column(&row, 6)?,
            replayed: column(&row, 7)?,
            last_commit_at: number(8)?,
            checkpoint_at: number(9)?.unwrap_or_default(),
            now: number(10)?.unwrap_or_default(),
        })
    }
}

/// Whether the data directory holds a complete PostgreSQL cluster. A restore writes the control file last. Also returns
/// `true` if the directory cannot be inspected.
pub fn is_built(section: &StandbyConfig) -> bool {
    section
        .data_dir
        .join("global/pg_control")
        .try_exists()
        .unwrap_or(true)
}
