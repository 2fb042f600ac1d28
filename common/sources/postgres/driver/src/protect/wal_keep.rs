//! Sets `wal_keep_size` on a node of a replicated cluster. A promoted server has no slot until the agent notices the
//! promotion, and its first checkpoint could otherwise remove WAL that was not stored.

use super::admin::Admin;
use holdfast_core::Result;
use holdfast_engine::setup::protect::{plan::Plan, record::Record};
use std::path::Path;

const KEPT_MIB: u64 = 512;
/// The setting may use at most this fraction of the free space.
const FREE_SPACE_DIVISOR: u64 = 8;
const IS_UNSET: &str = "SELECT source = 'default' AND current_setting('allow_alter_system', true) IS DISTINCT FROM 'off' \
    FROM pg_settings WHERE name = 'wal_keep_size'";

/// Returns whether to set it. A value that the user has chosen is never changed.
pub(super) async fn is_needed(plan: &mut Plan<'_>, admin: &Admin, data_dir: &Path) -> Result<bool> {
    let space = rustix::fs::statvfs(data_dir.join("pg_wal"));
    let free = space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize));
    let is_needed = free / FREE_SPACE_DIVISOR >= KEPT_MIB << 20 && admin.is_true(IS_UNSET).await?;
    if !is_needed && admin.setting("wal_keep_size").await? == "0" {
        plan.note("wal_keep_size is 0, so a failover can leave a gap in the stream, until the backup that then starts. Set it on every node.");
    }
    Ok(is_needed)
}

pub(super) fn set(plan: &mut Plan<'_>, admin: &Admin) {
    let sql = format!("ALTER SYSTEM SET wal_keep_size = '{KEPT_MIB}MB';");
    add_step(plan, admin, "Retain WAL for the agent after a promotion", sql);
}

/// Adds the step that removes the setting, unless it has been changed since.
pub(super) async fn undo(plan: &mut Plan<'_>, admin: &Admin, record: &Record) -> Result<()> {
    if record.keeps_wal && admin.file_setting("wal_keep_size").await? == Some(format!("{KEPT_MIB}MB")) {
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
