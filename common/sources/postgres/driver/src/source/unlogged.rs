//! Finds the unlogged tables of a cluster. Recovery empties them, so a physical backup has none of their rows.

use super::session::{Session, column};
use crate::config::ServerSettings;
use holdfast_core::{ErrorKind, Fault, Result};
use holdfast_job::gap::{Cause, Gap};
use holdfast_policy::items::database_item;
use holdfast_restore::list_first;
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::time::Instant;

/// Lists the unlogged tables and sequences of one database, without locking them. An extension refills its own.
pub const TABLES: &str = "SELECT format('%I.%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relkind IN ('r', 'S') AND relpersistence = 'u' AND NOT EXISTS (SELECT FROM pg_depend \
    WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') ORDER BY 1 LIMIT 1000";
/// Maximum number of tables that a message names.
pub const LISTED_MAX: usize = 5;
/// Timeout for all databases together.
const TIMEOUT: Duration = Duration::from_secs(60);
const REMEDY: &str = "run ALTER TABLE or ALTER SEQUENCE … SET LOGGED, or accept that with \
    `holdfast-agent protect postgres --omit-unlogged` or `omit_unlogged = true` in agent.toml";

/// Returns the gaps of the databases with these OIDs, whose files include unlogged relations. Only a query that succeeds
/// can show that all of them belong to extensions.
pub async fn gaps(settings: &ServerSettings, cancel: &Arc<AtomicBool>, oids: &BTreeSet<u32>) -> Vec<Gap> {
    if oids.is_empty() {
        return Vec::new();
    }
    let deadline = Instant::now() + TIMEOUT;
    let oids = Vec::from_iter(oids.iter().map(u32::to_string)).join(", ");
    // A connection limit of -2 marks a database that is being dropped.
    let sql = format!(
        "SELECT datname::text FROM pg_database WHERE oid IN ({oids}) AND datconnlimit <> -2 ORDER BY 1"
    );
    let gap = |item: String, subject: &str, tables: String| {
        let text =
            format!("the rows of the unlogged tables of {subject} are not backed up ({tables}); {REMEDY}");
        Gap::new(Cause::UnloggedTables, item, text)
    };
    let unlisted = |error: Fault| format!("they cannot be listed: {error}");
    let databases = match names(settings, cancel, None, &sql, deadline).await {
        Ok(databases) => databases,
        Err(error) => return vec![gap(String::new(), "some databases", unlisted(error))],
    };
    let mut gaps = Vec::new();
    for database in databases {
        let tables = match names(settings, cancel, Some(&database), TABLES, deadline).await {
            Ok(tables) if tables.is_empty() => continue,
            Ok(tables) => list_first(&tables, LISTED_MAX),
            Err(error) => unlisted(error),
        };
        let item = database_item(&database);
        gaps.push(gap(item.clone(), &item, tables));
    }
    gaps
}

/// The OIDs of the databases in which a query finds unlogged tables.
pub async fn databases_with_tables(settings: &ServerSettings) -> BTreeSet<u32> {
    const DATABASES: &str = "SELECT oid || ' ' || datname FROM pg_database \
        WHERE datallowconn AND NOT datistemplate AND has_database_privilege(oid, 'CONNECT')";
    let (cancel, deadline) = (Arc::default(), Instant::now() + TIMEOUT);
    let rows = names(settings, &cancel, None, DATABASES, deadline).await;
    let mut found = BTreeSet::new();
    for (oid, database) in rows.iter().flatten().filter_map(|row| row.split_once(' ')) {
        let tables = names(settings, &cancel, Some(database), TABLES, deadline).await;
        if tables.is_ok_and(|tables| !tables.is_empty()) {
            found.extend(oid.parse::<u32>());
        }
    }
    found
}

async fn names(
    settings: &ServerSettings,
    cancel: &Arc<AtomicBool>,
    database: Option<&str>,
    sql: &str,
    deadline: Instant,
) -> Result<Vec<String>> {
    let result = tokio::time::timeout_at(deadline, query(settings, cancel, database, sql)).await;
    result.unwrap_or_else(|_| {
        Err(Fault::new(
            ErrorKind::Unavailable,
            "the server did not respond in time",
        ))
    })
}

async fn query(
    settings: &ServerSettings,
    cancel: &Arc<AtomicBool>,
    database: Option<&str>,
    sql: &str,
) -> Result<Vec<String>> {
    const ACTION: &str = "search for unlogged tables";
    let mut settings = settings.clone();
    if let Some(name) = database {
        settings.dbname(name);
    }
    let session = Session::open(&settings, cancel).await?;
    let rows = session.rows(ACTION, sql).await?;
    // End the session with `last_row`, so that the server does not log a connection reset.
    session.last_row(ACTION, "SELECT 1").await?;
    rows.iter().map(|row| column(row, 0)).collect()
}
