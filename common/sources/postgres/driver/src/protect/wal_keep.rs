//! Sets `wal_keep_size`, which retains WAL while the agent has no slot: when it is stopped, and after a promotion. Unlike
//! a limit for slots, it cannot harm another program.

use super::admin::Admin;
use holdfast_core::Result;
use holdfast_engine::setup::protect::{plan::Plan, record::Record};
use holdfast_fs::Disk;
use std::path::Path;

const KEPT_MIB: u64 = 512;
/// The setting may use at most this fraction of the free space.
const FREE_SPACE_DIVISOR: u64 = 8;
const IS_UNSET: &str = "SELECT source = 'default' AND current_setting('allow_alter_system', true) IS DISTINCT FROM 'off' \
    FROM pg_settings WHERE name = 'wal_keep_size'";

/// Returns the value to set, in MiB. A value that the user has chosen is never changed.
pub(super) async fn choose(plan: &mut Plan<'_>, admin: &Admin, data_dir: &Path) -> Result<Option<u64>> {
    let free = Disk::at(&data_dir.join("pg_wal")).map_or(0, |disk| disk.free);
    let mib = ((free / FREE_SPACE_DIVISOR) >> 20).min(KEPT_MIB);
    if mib > 0 && admin.is_true(IS_UNSET).await? {
        return Ok(Some(mib));
    }
    if admin.setting("wal_keep_size").await? == "0" {
        plan.note("wal_keep_size is 0, so a failover or a restart of the agent can leave a gap in the stream, until the backup that then starts.");
    }
    Ok(None)
}

pub(super) fn set(plan: &mut Plan<'_>, admin: &Admin, mib: u64) {
    let sql = format!("ALTER SYSTEM SET wal_keep_size = '{mib}MB';");
    add_step(plan, admin, "Retain WAL while the agent is stopped", sql);
}

/// Adds the step that removes the setting, unless it has been changed since.
pub(super) async fn undo(plan: &mut Plan<'_>, admin: &Admin, record: &Record) -> Result<()> {
    let mib = record.kept_wal_mib.unwrap_or(KEPT_MIB);
    if record.keeps_wal && admin.file_setting("wal_keep_size").await? == Some(format!("{mib}MB")) {
        add_step(
            plan,
            admin,
            "Stop retaining WAL for the agent",
            "ALTER SYSTEM RESET wal_keep_size;".into(),
        );
    }
    Ok(())
}

fn add_step(plan: &mut Plan<'_>, admin: &Admin, summary: &str, sql: String) {
    let admin = admin.clone();
    plan.step(format!("{summary}, and reload PostgreSQL:\n{sql}"), async move {
        admin.execute(&sql).await?;
        admin.reload().await
    });
}
