//! Estimates the number of rows in a PostgreSQL cluster, for anomaly detection. The cluster's size also drops after
//! `VACUUM FULL`, but the row count drops only after a deletion.

use super::{
    BackupContext, Finding,
    session::{Session, column},
};
use holdfast_core::{Code, Result};
use holdfast_postgres::quote;
use std::time::Duration;

/// Clusters with more databases than this are not counted, because each database needs a connection.
pub const DATABASES_MAX: usize = 32;
/// Timeout for all databases together.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The condition on `pg_database` for the databases that are counted. Templates are skipped, because connecting to one
/// would make `CREATE DATABASE` wait. A connection limit of -2 marks an invalid database.
pub const IS_COUNTED: &str = "datallowconn AND NOT datistemplate AND datconnlimit <> -2";
/// Returns the estimated and the deleted rows of one database's user tables (OID 16384 and above). The query locks no
/// table.
///
/// Neither source of the estimate is reliable: the statistics counters are reset by a crash and absent on a standby,
/// and `reltuples` changes only with `VACUUM` and `ANALYZE`. The larger value is used, unless the counters show that at
/// least 90% of a table's rows were deleted. If the table has not been vacuumed or analysed since the counters were reset,
/// `reltuples` predates them, so the inserted rows are set against the deleted ones.
const ROWS: &str = "SELECT coalesce(sum(CASE \
        WHEN least(pg_stat_get_tuples_deleted(oid) - CASE pg_stat_get_vacuum_count(oid) + pg_stat_get_autovacuum_count(oid) \
            + pg_stat_get_analyze_count(oid) + pg_stat_get_autoanalyze_count(oid) \
            WHEN 0 THEN pg_stat_get_tuples_inserted(oid) ELSE 0 END, \
            pg_stat_get_dead_tuples(oid)) >= greatest(reltuples * 0.9, 1) \
        THEN pg_stat_get_live_tuples(oid) \
        ELSE greatest(pg_stat_get_live_tuples(oid), reltuples::int8) END), 0)::int8, \
        coalesce(sum(pg_stat_get_tuples_deleted(oid)), 0)::int8 \
    FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384";

/// The totals of all databases.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rows {
    /// The estimated number of rows.
    pub live: u64,
    /// The rows that were deleted since the counters were reset.
    pub deleted: u64,
}

/// Why the rows cannot be counted.
enum Obstacle {
    /// The role may not connect to these databases.
    Denied(Vec<String>),
    Other(String),
}

/// Returns the totals, or `None` if any database cannot be queried. A failure does not affect the backup.
pub async fn estimate(request: &BackupContext) -> Option<Rows> {
    count_in_time(request).await.ok()
}

/// Counts the rows as a backup does, and returns the finding for `check` if that fails.
pub(super) async fn check(request: &BackupContext) -> Option<Finding> {
    const EFFECT: &str = "backups cannot count the rows, so an emptied database may go unnoticed";
    Some(match count_in_time(request).await.err()? {
        Obstacle::Denied(databases) => {
            let databases: Vec<_> = databases.iter().map(|name| quote::identifier(name)).collect();
            let (databases, role) = (
                databases.join(", "),
                quote::identifier(request.settings.get_user()?),
            );
            Finding::problem(
                format!("role {role}"),
                format!("it may not connect to {databases}; {EFFECT}"),
                format!("GRANT CONNECT ON DATABASE {databases} TO {role};"),
            )
        }
        Obstacle::Other(reason) => Finding {
            code: Some(Code::Note),
            ..Finding::problem("note", format!("{EFFECT}: {reason}"), "")
        },
    })
}

async fn count_in_time(request: &BackupContext) -> Result<Rows, Obstacle> {
    match tokio::time::timeout(TIMEOUT, count(request)).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot estimate the number of rows");
            Err(Obstacle::Other(error.to_string()))
        }
        Err(_) => Err(Obstacle::Other("the server did not respond in time".into())),
    }
}

async fn count(request: &BackupContext) -> Result<Result<Rows, Obstacle>> {
    const ACTION: &str = "estimate the number of rows";
    let session = Session::open(&request.settings, &request.cancel).await?;
    let sql = format!(
        "SELECT datname::text, has_database_privilege(oid, 'CONNECT') FROM pg_database WHERE {IS_COUNTED}"
    );
    let databases = session.rows(ACTION, &sql).await?;
    // End the session with `last_row`, so that the server does not log a connection reset.
    session.last_row(ACTION, "SELECT 1").await?;
    if databases.len() > DATABASES_MAX {
        return Ok(Err(Obstacle::Other(format!(
            "the server has more than {DATABASES_MAX} databases"
        ))));
    }
    let denied = databases.iter().filter(|row| !column(row, 1).unwrap_or(false));
    let denied: Vec<String> = denied.map(|row| column(row, 0)).collect::<Result<_>>()?;
    if !denied.is_empty() {
        return Ok(Err(Obstacle::Denied(denied)));
    }
    let mut total = Rows::default();
    for database in &databases {
        let mut settings = request.settings.clone();
        settings.dbname(column::<String>(database, 0)?);
        let session = Session::open(&settings, &request.cancel).await?;
        let row = session.last_row(ACTION, ROWS).await?;
        for (index, sum) in [&mut total.live, &mut total.deleted].into_iter().enumerate() {
            *sum = sum.saturating_add(u64::try_from(column::<i64>(&row, index)?).unwrap_or(0));
        }
    }
    Ok(Ok(total))
}
