//! The replication slot of a source, and the server's state as far as it concerns streaming.

use crate::{
    error::{AgentError, Result},
    postgres::session::{Session, column},
};
use holdfast_core::{ErrorKind, SourceRef};
use holdfast_postgres::{Lsn, RESTORED_SETTING, SegmentSize, StandbyNames};
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio_postgres::{Config, Row};

/// PostgreSQL's limit for slot and application names.
const NAME_MAX: usize = 63;
/// Hexadecimal digits that keep the names of different sources apart.
const HASH_LEN: usize = 8;
/// The longest wait for a query, including the login.
const TIMEOUT: Duration = Duration::from_secs(20);
const ACTION: &str = "query the PostgreSQL server's replication state";

/// The name of the source's slot, and the `application_name` of its connection. It is the same on every member, and safe to
/// use in SQL.
pub(super) fn slot_name(source: &SourceRef) -> String {
    let text = format!("holdfast/{source}");
    let mut name = text.replace(|char: char| !char.is_ascii_alphanumeric(), "_");
    if name.len() > NAME_MAX || name.replace('_', "/") != text {
        name.truncate(NAME_MAX - HASH_LEN - 1);
        name.push('_');
        name.push_str(&blake3::hash(text.as_bytes()).to_hex()[..HASH_LEN]);
    }
    name
}

/// The state of the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    Missing,
    /// The server has removed WAL that it needed.
    Invalid,
    /// It retains the WAL from this position on.
    Retains(Lsn),
}

/// What a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerView {
    pub is_standby: bool,
    pub data_directory: PathBuf,
    pub segment_size: SegmentSize,
    pub slot: Slot,
    /// Bytes of WAL that the slot retains.
    pub retained: u64,
    /// `max_slot_wal_keep_size` in bytes, if it is set.
    pub slot_limit: Option<u64>,
    /// Free bytes on the file system of `pg_wal`, if the agent can see it.
    pub free: Option<u64>,
    pub standby_names: StandbyNames,
    pub synchronous_commit: String,
    /// Roles and databases whose `synchronous_commit` does not wait for standbys.
    pub unsynchronised: u64,
    /// Of the slot's connection. It is visible only with `pg_read_all_stats`.
    pub sync_state: Option<String>,
    /// `archive_mode` is on, but there is neither a command nor a library.
    pub has_idle_archiver: bool,
    /// It was restored, and nobody has returned it to production.
    pub is_restored: bool,
}

impl ServerView {
    /// Queries the server in a short session, because an open one would block a smart shutdown.
    pub async fn of(settings: &Config, slot: &str) -> Result<Self> {
        Self::from_row(&query_once(settings, ACTION, &Self::query(slot)).await?).await
    }

    /// Queries the server in an existing session.
    pub async fn in_session(session: &Session, slot: &str) -> Result<Self> {
        Self::from_row(&session.row(ACTION, &Self::query(slot), &[]).await?).await
    }

    fn query(slot: &str) -> String {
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
             coalesce(current_setting('{RESTORED_SETTING}', true), '') = 'on' \
             FROM (SELECT) AS server LEFT JOIN pg_replication_slots s ON s.slot_name = '{slot}' \
             LEFT JOIN pg_stat_replication r ON r.pid = s.active_pid"
        )
    }

    async fn from_row(row: &Row) -> Result<Self> {
        let count = |index| {
            let number: Option<i64> = column(row, index)?;
            Ok::<_, AgentError>(number.and_then(|number| u64::try_from(number).ok()))
        };
        let data_directory = PathBuf::from(column::<&str>(row, 1)?);
        let wal = data_directory.join("pg_wal");
        let space = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&wal).ok());
        let space = space.await.ok().flatten();
        Ok(Self {
            is_standby: column(row, 0)?,
            data_directory,
            segment_size: SegmentSize::from_setting(column(row, 2)?)?,
            slot: match (column::<bool>(row, 3)?, column::<Option<&str>>(row, 4)?) {
                (false, _) => Slot::Missing,
                (true, None) => Slot::Invalid,
                (true, Some(start)) => Slot::Retains(start.parse()?),
            },
            retained: count(5)?.unwrap_or(0),
            slot_limit: count(6)?,
            free: space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)),
            standby_names: StandbyNames::parse(column(row, 7)?),
            synchronous_commit: column(row, 8)?,
            unsynchronised: count(9)?.unwrap_or(0),
            sync_state: column(row, 10)?,
            has_idle_archiver: column(row, 11)?,
            is_restored: column(row, 12)?,
        })
    }
}

/// Drops the slot if it exists. This fails while a connection uses it.
pub(super) async fn drop_slot(settings: &Config, slot: &str) -> Result<()> {
    let sql = format!(
        "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots WHERE slot_name = '{slot}'"
    );
    let row = query_once(settings, "drop the replication slot", &sql).await?;
    if column::<i64>(&row, 0)? > 0 {
        tracing::info!(slot, "dropped the replication slot");
    }
    Ok(())
}

async fn query_once(settings: &Config, action: &'static str, sql: &str) -> Result<Row> {
    let query = async {
        let session = Session::open(settings, &Arc::default()).await?;
        session.last_row(action, sql).await
    };
    tokio::time::timeout(TIMEOUT, query).await.unwrap_or_else(|_| {
        Err(AgentError::Server {
            action,
            message: "the server did not respond in time".into(),
            kind: ErrorKind::Timeout,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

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
            assert!(name.len() <= NAME_MAX, "{name}");
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            );
        }
    }
}
