//! Finds the unlogged tables of a cluster. Recovery empties them, so a physical backup has none of their rows.

use super::{
    BackupContext,
    rows::IS_COUNTED,
    session::{Session, column},
};
use holdfast_core::Result;
use holdfast_job::gap::{Cause, Gap};
use holdfast_policy::items::database_item;
use holdfast_restore::list_first;
use std::time::Duration;

/// Lists the unlogged tables and sequences of one database, without locking them. An extension refills its own.
pub const TABLES: &str = "SELECT format('%I.%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relkind IN ('r', 'S') AND relpersistence = 'u' AND NOT EXISTS (SELECT FROM pg_depend \
    WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') ORDER BY 1 LIMIT 1000";
/// Maximum number of tables that a message names.
pub const LISTED_MAX: usize = 5;
/// Timeout for all databases together.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a gap for each database with such tables. A database that cannot be queried does not affect the backup.
pub async fn gaps(request: &BackupContext) -> Vec<Gap> {
    let mut gaps = Vec::new();
    if let Ok(Err(error)) = tokio::time::timeout(TIMEOUT, search(request, &mut gaps)).await {
        tracing::debug!(%error, "cannot search for unlogged tables");
    }
    gaps
}

async fn search(request: &BackupContext, gaps: &mut Vec<Gap>) -> Result<()> {
    let sql = format!(
        "SELECT datname::text FROM pg_database WHERE {IS_COUNTED} AND has_database_privilege(oid, 'CONNECT') ORDER BY 1"
    );
    for database in names(request, None, &sql).await? {
        // It may have been dropped meanwhile.
        let tables = names(request, Some(&database), TABLES).await.unwrap_or_default();
        if !tables.is_empty() {
            let text = format!(
                "the rows of the unlogged tables of database {database} are not backed up ({}); run ALTER TABLE … SET \
                 LOGGED, or accept that with `holdfast-agent protect postgres --omit-unlogged` or `omit_unlogged = true` \
                 in agent.toml",
                list_first(&tables, LISTED_MAX)
            );
            gaps.push(Gap::new(Cause::UnloggedTables, database_item(&database), text));
        }
    }
    Ok(())
}

async fn names(request: &BackupContext, database: Option<&str>, sql: &str) -> Result<Vec<String>> {
    const ACTION: &str = "search for unlogged tables";
    let mut settings = request.settings.clone();
    if let Some(name) = database {
        settings.dbname(name);
    }
    let session = Session::open(&settings, &request.cancel).await?;
    let rows = session.rows(ACTION, sql).await?;
    // End the session with `last_row`, so that the server does not log a connection reset.
    session.last_row(ACTION, "SELECT 1").await?;
    rows.iter().map(|row| column(row, 0)).collect()
}
