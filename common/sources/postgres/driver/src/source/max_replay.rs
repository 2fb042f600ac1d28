//! The `max_replay` that `protect` chooses for a new source.

use super::{Session, column};
use crate::config::{ClusterConfig, ServerFiles};
use holdfast_core::Result;
use std::sync::Arc;

/// Returns the default in MiB. A server starts a checkpoint after about half of `max_wal_size`, so backups at that
/// distance add few checkpoints, and few of the page images that follow each one. The minimum is replayed in about 20
/// seconds.
pub(crate) const DEFAULT_MIB_QUERY: &str =
    "SELECT greatest(512, setting::int / 2) FROM pg_settings WHERE name = 'max_wal_size'";

/// Returns the default in MiB for `method: replication`, or 0 if the server cannot send increments.
pub async fn default_for_replication(section: &ClusterConfig) -> Result<u32> {
    let mut settings = section.server_settings()?;
    settings.files = ServerFiles::Inaccessible;
    let session = Session::open(&settings, &Arc::default()).await?;
    let sql = format!(
        "SELECT CASE current_setting('summarize_wal', true) WHEN 'on' THEN ({DEFAULT_MIB_QUERY}) ELSE 0 END"
    );
    let row = session
        .last_row("query the PostgreSQL server's settings", &sql)
        .await?;
    let mib: i32 = column(&row, 0)?;
    Ok(mib.unsigned_abs())
}

/// Explains the setting in the plan of a set-up.
pub fn note(mib: u32) -> String {
    format!(
        "After {mib} MiB of WAL (`max_replay`), an extra increment is taken once the server is quiet, which keeps recoveries short."
    )
}
