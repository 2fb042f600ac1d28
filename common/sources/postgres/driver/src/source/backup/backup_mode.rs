//! Starts and stops backup mode on a PostgreSQL server. The names and arguments of the SQL functions depend on its
//! version.

use crate::source::session::{Session, column};
use holdfast_core::Result;
use holdfast_postgres::{Lsn, PgVersion};

/// Creates a temporary slot that retains WAL from the redo position of the last checkpoint, which is at or before the
/// start of the backup. The two `true` arguments are `immediately_reserve` and `temporary`.
const RESERVE_WAL: &str =
    "SELECT lsn::text FROM pg_create_physical_replication_slot($1::text::name, true, true)";

/// The server's response when a backup stops. The texts are unmodified, in the database's encoding.
pub(super) struct BackupStopResult {
    /// The end of the WAL that belongs to the backup.
    pub stop: Lsn,
    pub label: Vec<u8>,
    /// Empty if the cluster has no tablespaces.
    pub tablespace_map: Vec<u8>,
}

/// Creates a replication slot that retains the backup's WAL for as long as the session lasts.
pub(super) async fn reserve_wal(session: &Session, slot: &str) -> Result<()> {
    let action = "create a temporary replication slot to retain WAL during the backup (max_replication_slots must leave \
         one free)";
    session.row(action, RESERVE_WAL, &[&slot]).await?;
    Ok(())
}

/// Starts the backup, and returns the position at which WAL replay must begin. Without `fast`, it waits for the next
/// spread checkpoint.
pub(super) async fn start(session: &Session, version: PgVersion, label: &str, fast: bool) -> Result<Lsn> {
    let sql = if version >= PgVersion::V15 {
        "SELECT pg_backup_start($1, $2)::text"
    } else {
        "SELECT pg_start_backup($1, $2, false)::text"
    };
    let row = session.row("start the backup", sql, &[&label, &fast]).await?;
    let start: &str = column(&row, 0)?;
    Ok(start.parse()?)
}

/// Stops the backup without waiting for WAL to be archived, because the snapshot contains its own WAL.
pub(super) async fn stop(session: &Session, version: PgVersion) -> Result<BackupStopResult> {
    let call = if version >= PgVersion::V15 {
        "pg_backup_stop(false)"
    } else {
        "pg_stop_backup(false, false)"
    };
    // Fetch the texts as bytes, because a conversion to the client encoding could change them.
    let sql = format!(
        "SELECT lsn::text, convert_to(labelfile, getdatabaseencoding()), convert_to(spcmapfile, getdatabaseencoding()) FROM {call}"
    );
    let row = session.row("finish the backup", &sql, &[]).await?;
    let stop: &str = column(&row, 0)?;
    let map: Option<Vec<u8>> = column(&row, 2)?;
    Ok(BackupStopResult {
        stop: stop.parse()?,
        label: column(&row, 1)?,
        tablespace_map: map.unwrap_or_default(),
    })
}
