//! The replication slot of a source, and the server state that matters for streaming.
//!
//! Commits that wait for the agent can occupy every SQL connection, and they keep their locks. Every operation that
//! streaming depends on therefore also works over a replication connection, which has its own connection limit.

use crate::{
    config::{ServerFiles, ServerSettings},
    source::{
        backup::mapping,
        connection::{ReplicationConnection, unavailable},
        session::{Session, column},
    },
};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault};
use holdfast_engine::{blocking::blocking, setup::protect::record::login_name};
use holdfast_fs::Disk;
use holdfast_postgres::{Lsn, RESTORED_SETTING, SegmentSize, StandbyNames};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio_postgres::Row;

/// A slot that keeps up retains at most this many segments.
const CURRENT_SEGMENTS_MAX: u64 = 2;
/// A temporary slot becomes permanent if the free space exceeds the limit by this fraction.
const LIMIT_MARGIN_DIVISOR: u64 = 16;
/// Timeout for a query, including the login.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a query when a replication connection is available as a fallback.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The first version with `READ_REPLICATION_SLOT`, as in `server_version_num`.
const READ_SLOT_SINCE: u32 = 150_000;
/// A slot's state file starts with this magic number, and has `restart_lsn` at the offset below.
const STATE_MAGIC: u32 = 0x0105_1CA1;
const STATE_RESTART_LSN_OFFSET: usize = 96;
/// The `application_name` of auxiliary connections. It does not match the agent's entry in `synchronous_standby_names`.
pub(crate) const AUXILIARY_NAME: &str = "holdfast";
const ACTION: &str = "query the PostgreSQL server's replication state";

/// The name of the source's slot, and the `application_name` of its connection. It is the same on every agent that
/// serves the source, and safe to use in SQL.
pub fn slot_name(source: &SourceRef) -> String {
    login_name(source)
}

/// Makes the server remove the WAL that a slot has released, which it does only at the end of a checkpoint. The agent's role
/// can request one only by starting a backup, which ends with the session.
pub(super) async fn checkpoint(settings: &ServerSettings) -> Result<()> {
    let sql = "DO $$BEGIN IF current_setting('server_version_num')::int >= 150000 \
        THEN PERFORM pg_backup_start('holdfast', true); ELSE PERFORM pg_start_backup('holdfast', true, false); END IF; END$$";
    let session = Session::open(settings, &Arc::default()).await?;
    session.rows("request a checkpoint", sql).await.map(drop)
}

/// The state of the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotState {
    Missing,
    /// The server has removed WAL that the slot needed.
    Invalid,
    /// The slot retains the WAL from this position on.
    Retains(Lsn),
}

/// The replication state and settings that a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerView {
    pub is_standby: bool,
    /// The data directory's path on this host, if the agent can read it.
    pub data_directory: Option<PathBuf>,
    pub segment_size: SegmentSize,
    pub slot_state: SlotState,
    /// Bytes of WAL that the slot retains.
    pub retained_bytes: u64,
    /// `max_slot_wal_keep_size` in bytes, if it is set.
    pub slot_limit: Option<u64>,
    /// The file system of `pg_wal`, if the agent can see it.
    pub disk: Option<Disk>,
    /// Whether `wal_keep_size`, which counts only whole segments, retains WAL without a slot.
    pub keeps_wal: bool,
    pub standby_names: StandbyNames,
    pub synchronous_commit: String,
    /// The number of roles and databases whose `synchronous_commit` does not wait for standbys.
    pub async_commit_overrides: u64,
    /// The `sync_state` of the slot's connection. It is visible only with `pg_read_all_stats`.
    pub sync_state: Option<String>,
    /// Whether `archive_mode` is on, but there is neither a command nor a library.
    pub lacks_archive_command: bool,
    /// Whether the server was restored from a backup and has not been returned to production.
    pub is_restored: bool,
}

impl ServerView {
    /// Whether a permanent slot could fill the server's disk while the agent is stopped.
    pub fn needs_temporary_slot(&self) -> bool {
        self.slot_limit.is_none_or(|limit| limit > self.capacity())
    }

    /// Whether a permanent slot is safe, with a margin, so that small changes of the free space do not replace it again.
    pub fn has_safe_limit(&self) -> bool {
        (self.slot_limit)
            .is_some_and(|limit| limit.saturating_add(limit / LIMIT_MARGIN_DIVISOR) <= self.capacity())
    }

    /// The most WAL that the disk can hold for the slot.
    fn capacity(&self) -> u64 {
        (self.disk).map_or(u64::MAX, |disk| disk.free.saturating_add(self.retained_bytes))
    }

    /// Whether the slot retains no more WAL than that of a stream that keeps up.
    pub fn is_slot_current(&self) -> bool {
        self.retained_bytes <= CURRENT_SEGMENTS_MAX * u64::from(self.segment_size.bytes())
    }

    /// Queries the server in a session that is closed at once, because an open session would block a smart shutdown.
    pub async fn query(settings: &ServerSettings, slot: &str) -> Result<Self> {
        Self::from_row(
            &query_once(settings, ACTION, &Self::sql(slot), TIMEOUT).await?,
            &settings.files,
            slot,
        )
        .await
    }

    /// As [`Self::query`], but over a replication connection if SQL fails or is slow. Fields that only SQL shows are
    /// then empty.
    pub async fn query_with_fallback(settings: &ServerSettings, slot: &str) -> Result<Self> {
        let sql_error = match query_once(settings, ACTION, &Self::sql(slot), SHORT_TIMEOUT).await {
            Ok(row) => return Self::from_row(&row, &settings.files, slot).await,
            Err(error) => error,
        };
        let mut connection = match ReplicationConnection::connect(settings, AUXILIARY_NAME).await {
            Ok(connection) => connection,
            // SQL was only slow, so try it again with the full timeout.
            Err(_) if sql_error.kind == ErrorKind::Timeout => return Self::query(settings, slot).await,
            // Both connections failed. Prefer the SQL error, which includes advice about logins and poolers, unless
            // only the replication error is permanent.
            Err(_) if !sql_error.kind.is_transient() => return Err(sql_error),
            Err(error) if error.kind.is_transient() => return Err(sql_error),
            Err(error) => return Err(error),
        };
        let view = Self::from_replication(&mut connection, settings, slot).await;
        connection.close().await;
        view
    }

    async fn from_replication(
        connection: &mut ReplicationConnection,
        settings: &ServerSettings,
        slot: &str,
    ) -> Result<Self> {
        let data_directory = settings
            .files
            .data_dir(Path::new(&connection.show("data_directory").await?));
        let version = connection.show("server_version_num").await?;
        let slot_state = if version
            .parse()
            .is_ok_and(|version: u32| version >= READ_SLOT_SINCE)
        {
            match connection.read_slot(slot).await? {
                (false, _) => SlotState::Missing,
                (true, start) => start.map_or(SlotState::Invalid, SlotState::Retains),
            }
        } else if let Some(dir) = data_directory.as_ref().filter(|_| !settings.files.is_isolated()) {
            let path = dir.join("pg_replslot").join(slot).join("state");
            blocking(move || read_slot_state(&path)).await?
        } else {
            query_slot_state(settings, slot).await?
        };
        let disk = wal_disk(data_directory.clone(), &settings.files, slot).await;
        let slot_limit = parse_limit(&connection.show("max_slot_wal_keep_size").await?);
        let wal_end = connection.identify().await?.position;
        let segment_size = SegmentSize::from_setting(&connection.show("wal_segment_size").await?)?;
        let kept_bytes = parse_limit(&connection.show("wal_keep_size").await?);
        Ok(Self {
            is_standby: connection.show("transaction_read_only").await? == "on",
            segment_size,
            slot_state,
            retained_bytes: match slot_state {
                SlotState::Retains(start) => wal_end.bytes_since(start).unwrap_or(0),
                _ => 0,
            },
            slot_limit,
            disk,
            keeps_wal: kept_bytes >= Some(segment_size.bytes().into()),
            standby_names: StandbyNames::parse(&connection.show("synchronous_standby_names").await?),
            synchronous_commit: connection.show("synchronous_commit").await?,
            async_commit_overrides: 0,
            sync_state: None,
            lacks_archive_command: false,
            is_restored: connection.show(RESTORED_SETTING).await? == "on",
            data_directory,
        })
    }

    /// Queries the server in an existing session.
    pub async fn in_session(session: &Session, files: &ServerFiles, slot: &str) -> Result<Self> {
        Self::from_row(&session.row(ACTION, &Self::sql(slot), &[]).await?, files, slot).await
    }

    /// The query whose row `from_row` parses.
    fn sql(slot: &str) -> String {
        format!(
            "SELECT pg_is_in_recovery(), current_setting('data_directory'), current_setting('wal_segment_size'), \
             s.slot_name IS NOT NULL, CASE WHEN s.wal_status <> 'lost' THEN s.restart_lsn::text END, \
             (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END \
             - s.restart_lsn)::int8, pg_size_bytes(current_setting('max_slot_wal_keep_size')), \
             current_setting('synchronous_standby_names'), current_setting('synchronous_commit'), \
             (SELECT count(*) FROM pg_db_role_setting, unnest(setconfig) AS setting \
             WHERE setting ~* '^synchronous_commit=(off|local|false|no|0)$'), r.sync_state, \
             current_setting('archive_mode') <> 'off' AND current_setting('archive_command') = '' \
             AND coalesce(current_setting('archive_library', true), '') = '', \
             coalesce(current_setting('{RESTORED_SETTING}', true), '') = 'on', \
             pg_size_bytes(current_setting('wal_keep_size')) >= pg_size_bytes(current_setting('wal_segment_size')) \
             FROM (SELECT) AS server LEFT JOIN pg_replication_slots s ON s.slot_name = '{slot}' \
             LEFT JOIN pg_stat_replication r ON CASE WHEN s.temporary THEN r.application_name = '{slot}' \
             ELSE r.pid = s.active_pid END LIMIT 1"
        )
    }

    async fn from_row(row: &Row, files: &ServerFiles, slot: &str) -> Result<Self> {
        let unsigned_column = |index| {
            let number: Option<i64> = column(row, index)?;
            Ok::<_, Fault>(number.and_then(|number| u64::try_from(number).ok()))
        };
        let data_directory = files.data_dir(Path::new(column::<&str>(row, 1)?));
        let disk = wal_disk(data_directory.clone(), files, slot).await;
        Ok(Self {
            is_standby: column(row, 0)?,
            data_directory,
            segment_size: SegmentSize::from_setting(column(row, 2)?)?,
            slot_state: match (column::<bool>(row, 3)?, column::<Option<&str>>(row, 4)?) {
                (false, _) => SlotState::Missing,
                (true, None) => SlotState::Invalid,
                (true, Some(start)) => SlotState::Retains(start.parse()?),
            },
            retained_bytes: unsigned_column(5)?.unwrap_or(0),
            slot_limit: unsigned_column(6)?,
            disk,
            keeps_wal: column(row, 13)?,
            standby_names: StandbyNames::parse(column(row, 7)?),
            synchronous_commit: column(row, 8)?,
            async_commit_overrides: unsigned_column(9)?.unwrap_or(0),
            sync_state: column(row, 10)?,
            lacks_archive_command: column(row, 11)?,
            is_restored: column(row, 12)?,
        })
    }
}

/// Converts a setting in megabytes, as `SHOW` prints it, to bytes; `None` if it is unlimited.
fn parse_limit(shown: &str) -> Option<u64> {
    let in_unit = |(unit, shift): (&str, u32)| {
        shown
            .strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(1 << shift)
    };
    [("", 20), ("MB", 20), ("GB", 30), ("TB", 40)]
        .into_iter()
        .find_map(in_unit)
}

/// The file system of the WAL. A mapped directory counts only if it holds the slot, because the space of another server's
/// disk must not decide when the slot is dropped.
async fn wal_disk(data_directory: Option<PathBuf>, files: &ServerFiles, slot: &str) -> Option<Disk> {
    let (dir, is_mapped, slot) = (data_directory?, files.is_isolated(), slot.to_owned());
    let space = tokio::task::spawn_blocking(move || {
        let is_own = !is_mapped || mapping::check_slot(&dir, &slot).is_ok();
        Disk::at(&dir.join("pg_wal")).ok().filter(|_| is_own)
    });
    space.await.ok().flatten()
}

/// Queries a slot's state in a WAL sender, for servers that lack `READ_REPLICATION_SLOT` and whose files the agent cannot
/// read. The session is in a user's database, so the query names the schema of everything that it uses.
async fn query_slot_state(settings: &ServerSettings, slot: &str) -> Result<SlotState> {
    let sql = format!(
        "SELECT wal_status, restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name OPERATOR(pg_catalog.=) '{slot}'"
    );
    Ok(
        match &ReplicationConnection::query_database(settings, AUXILIARY_NAME, &sql).await?[..] {
            [] => SlotState::Missing,
            [Some(status), Some(start)] if status != "lost" => SlotState::Retains(start.parse()?),
            _ => SlotState::Invalid,
        },
    )
}

/// Reads a slot's state file, for servers that lack `READ_REPLICATION_SLOT`. The file is written only when the slot is
/// created and at checkpoints. That is recent enough, because the server removes WAL only at checkpoints. Blocks.
fn read_slot_state(path: &Path) -> Result<SlotState> {
    let mut head = [0; STATE_RESTART_LSN_OFFSET + 8];
    match std::fs::File::open(path).and_then(|mut file| io::Read::read_exact(&mut file, &mut head)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SlotState::Missing),
        read => read.map_err(fault::io_at("read", path))?,
    }
    match head.last_chunk().map(|bytes| Lsn(u64::from_ne_bytes(*bytes))) {
        Some(start) if head.starts_with(&STATE_MAGIC.to_ne_bytes()) => Ok(if start.is_zero() {
            SlotState::Invalid
        } else {
            SlotState::Retains(start)
        }),
        _ => Err(unavailable(format!(
            "{} is not the state of a replication slot",
            path.display()
        ))),
    }
}

/// Drops the slot if it exists. This fails while a connection uses it.
pub(crate) async fn drop_slot(settings: &ServerSettings, slot: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots WHERE slot_name = '{slot}'"
    );
    let was_dropped =
        if let Ok(mut connection) = ReplicationConnection::connect(settings, AUXILIARY_NAME).await {
            let dropped = connection.drop_slot(slot).await;
            connection.close().await;
            dropped?
        } else {
            let row = query_once(settings, "drop the replication slot", &sql, TIMEOUT).await?;
            column::<i64>(&row, 0)? > 0
        };
    if was_dropped {
        tracing::info!(slot, "dropped the replication slot");
    }
    Ok(())
}

/// Logs in as a backup does and, if `is_streamed`, as a stream does.
pub async fn test_login(settings: &ServerSettings, is_streamed: bool) -> Result<()> {
    query_once(settings, "test the login", "SELECT 1", TIMEOUT).await?;
    if is_streamed {
        ReplicationConnection::connect(settings, AUXILIARY_NAME)
            .await?
            .close()
            .await;
    }
    Ok(())
}

async fn query_once(
    settings: &ServerSettings,
    action: &'static str,
    sql: &str,
    limit: Duration,
) -> Result<Row> {
    let query = async {
        let session = Session::open(settings, &Arc::default()).await?;
        session.last_row(action, sql).await
    };
    tokio::time::timeout(limit, query).await.unwrap_or_else(|_| {
        Err(fault::server(
            ErrorKind::Timeout,
            action,
            "the server did not respond in time",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_slot_is_read_from_its_state_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert_eq!(read_slot_state(&path).unwrap(), SlotState::Missing);
        let mut state = [0; 200];
        std::fs::write(&path, state).unwrap();
        assert!(read_slot_state(&path).is_err());
        state[..4].copy_from_slice(&STATE_MAGIC.to_ne_bytes());
        for (start, slot) in [(0_u64, SlotState::Invalid), (77, SlotState::Retains(Lsn(77)))] {
            state[96..104].copy_from_slice(&start.to_ne_bytes());
            std::fs::write(&path, state).unwrap();
            assert_eq!(read_slot_state(&path).unwrap(), slot);
        }
    }

    #[test]
    fn different_sources_have_different_valid_slot_names() {
        let name = |source: &str| slot_name(&source.parse().unwrap());
        assert_eq!(name("db1/main"), "holdfast_db1_main");
        let long = "x".repeat(63);
        let long = [format!("{long}/a"), format!("{long}/b")];
        let sources = [
            "a/b_c",
            "a_b/c",
            "a-b/c",
            "a.b/c",
            long[0].as_str(),
            long[1].as_str(),
        ];
        let names: BTreeSet<String> = sources.map(name).into();
        assert_eq!(names.len(), sources.len());
        for name in names {
            assert!(name.len() <= 63, "{name}");
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            );
        }
    }
}
