//! The SQL checks of a scratch server: invalid constraints and indexes, and the row count of every table.
//!
//! A *scratch server* is the temporary PostgreSQL server of a test restore. A problem in its data is a *finding*; any
//! other failure marks the check as *not run*.

use crate::{
    restore::scratch_settings,
    source::{Session, column},
};
use holdfast_core::{Code, ErrorKind, Fault, Result, count_of, fault};
use holdfast_engine::test_restore::findings::Findings;
use holdfast_proto::v1::TableRows;
use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio_postgres::Config;

/// Maximum number of tables in the list of the largest ones.
const LARGEST_TABLES_MAX: usize = 16;
/// Maximum number of tables that are counted in one database, which bounds memory use.
const TABLES_MAX: i64 = 200_000;
/// Connection timeout. The server is local and idle.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// A role that exists in most clusters.
const DEFAULT_ROLE: &str = "postgres";

/// Queries the role that `initdb` created, which is always a superuser, and whether it may log in.
const BOOTSTRAP_ROLE: &str = "SELECT rolname::text, rolcanlogin FROM pg_roles WHERE oid = 10";
const VERSION: &str = "SELECT current_setting('server_version'), \
    (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::int8";
const DATABASES: &str = "SELECT datname::text, datallowconn FROM pg_database ORDER BY datname";
/// Lists the constraints that are not validated. `NOT ENFORCED` constraints are skipped, because they are never valid.
/// The column `conenforced` exists only from version 18, so it is read through `to_jsonb`.
const CONSTRAINTS: &str = "SELECT conname::text, CASE WHEN conrelid <> 0 THEN conrelid::regclass::text \
    ELSE 'domain ' || contypid::regtype::text END FROM pg_constraint c WHERE NOT convalidated \
    AND to_jsonb(c) ->> 'conenforced' IS DISTINCT FROM 'false' ORDER BY 2, 1";
const INDEXES: &str = "SELECT indexrelid::regclass::text, indrelid::regclass::text FROM pg_index WHERE NOT indisvalid ORDER BY 1";
/// Lists the user tables: the quoted name, the display name, and whether it is unlogged. The caller appends the row
/// limit.
const TABLES: &str = "SELECT c.oid::regclass::text, n.nspname || '.' || c.relname, c.relpersistence = 'u' \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'm') AND c.relispopulated AND c.relpersistence <> 't' \
    AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'pg_toast') ORDER BY 2 LIMIT ";

/// The numbers of databases, tables and rows in a cluster.
#[derive(Debug, Default)]
pub struct RowCounts {
    /// All databases, including those that accept no connections.
    pub databases: u32,
    pub tables: u64,
    /// The total number of rows in those tables.
    pub rows: u64,
    /// The tables with the most rows.
    pub largest: Vec<TableRows>,
}

/// A server that runs in a scratch directory.
pub struct Server<'a> {
    /// The directory of the server's socket.
    pub socket: &'a Path,
    pub port: u16,
    /// Set to cancel all queries.
    pub cancel: &'a Arc<AtomicBool>,
}

/// The details that a server reports about itself.
#[derive(Debug)]
pub struct ServerInfo {
    /// A superuser that may log in.
    pub role: String,
    pub version: String,
    /// The commit time of the last replayed transaction, in milliseconds since 1970.
    pub last_commit_at: Option<i64>,
}

impl Server<'_> {
    pub async fn session(&self, role: &str, database: &str) -> Result<Session> {
        let mut settings = self.settings(role, database);
        settings.options(format!(
            "{} {}",
            scratch_settings::SESSION,
            scratch_settings::WHOLE_TABLES
        ));
        Session::open(&settings.into(), self.cancel).await
    }

    fn settings(&self, role: &str, database: &str) -> Config {
        let mut settings = Config::new();
        settings
            .host_path(self.socket)
            .port(self.port)
            .user(role)
            .dbname(database)
            .application_name("holdfast")
            .connect_timeout(CONNECT_TIMEOUT);
        settings
    }

    /// Queries the server's superuser and version, logging in with the first of `roles` that works, or else as
    /// `postgres`.
    pub async fn info(&self, roles: &[String]) -> Result<ServerInfo> {
        let mut roles: Vec<&str> = roles.iter().map(String::as_str).collect();
        roles.push(DEFAULT_ROLE);
        let mut last_error = None;
        for role in roles {
            for database in ["postgres", "template1"] {
                let opened = match self.session(role, database).await {
                    // Only a superuser may set the session options, so retry without them.
                    Err(error) if error.kind == ErrorKind::Denied => {
                        Session::open(&self.settings(role, database).into(), self.cancel).await
                    }
                    opened => opened,
                };
                match opened {
                    Ok(session) => return query_server_info(&session).await,
                    Err(error) if error.kind == ErrorKind::Interrupted => return Err(error),
                    Err(error) => last_error = Some(error),
                }
            }
        }
        Err(last_error.unwrap_or_else(|| fault::internal("no role was tried")))
    }

    /// Runs the constraint, index and row checks on all databases.
    ///
    /// # Errors
    /// If the job is cancelled. A failed query is recorded as a finding, or as a check that was not run.
    pub async fn check_databases(&self, role: &str, findings: &mut Findings) -> Result<RowCounts> {
        let mut counts = RowCounts::default();
        let databases = match self.databases(role).await {
            Ok(databases) => databases,
            Err(error) => {
                let why = message_unless_interrupted(error)?;
                for name in ["constraints", "indexes", "rows"] {
                    findings.not_run(name, format!("the databases cannot be listed: {why}"));
                }
                return Ok(counts);
            }
        };
        counts.databases = u32::try_from(databases.len()).unwrap_or(u32::MAX);
        let connectable: Vec<String> = databases
            .into_iter()
            .filter(|(_, accepts_connections)| *accepts_connections)
            .map(|(name, _)| name)
            .collect();
        let scope = format!(
            "{checked}, {closed} skipped for not accepting connections",
            checked = count_of(connectable.len(), "database"),
            closed = counts.databases as usize - connectable.len()
        );
        self.check_validity(role, &connectable, &scope, "constraints", CONSTRAINTS, findings)
            .await?;
        self.check_validity(role, &connectable, &scope, "indexes", INDEXES, findings)
            .await?;
        self.count_rows(role, &connectable, &scope, &mut counts, findings)
            .await?;
        Ok(counts)
    }

    /// Lists all databases, and whether each accepts connections.
    pub async fn databases(&self, role: &str) -> Result<Vec<(String, bool)>> {
        let session = self.session(role, "template1").await?;
        let rows = session.rows("list the databases", DATABASES).await?;
        rows.iter()
            .map(|row| Ok((column(row, 0)?, column(row, 1)?)))
            .collect()
    }

    /// Runs the check `name`, whose `query` lists the objects that are marked invalid. `scope` describes the checked
    /// databases for the report.
    async fn check_validity(
        &self,
        role: &str,
        databases: &[String],
        scope: &str,
        name: &str,
        query: &str,
        findings: &mut Findings,
    ) -> Result<()> {
        let count_before = findings.count;
        let mut incomplete_reason = None;
        for database in databases {
            let found = async {
                let session = self.session(role, database).await?;
                let rows = session.rows("search for invalid objects", query).await?;
                let named = rows.iter().map(|row| Ok((column(row, 0)?, column(row, 1)?)));
                named.collect::<Result<Vec<(String, String)>>>()
            };
            match found.await {
                Ok(found) => {
                    for (object, table) in found {
                        let (what, reason, fix) = describe_invalid(name, database, &object, &table);
                        findings.add_coded(Code::Schema, what, reason, fix);
                    }
                }
                Err(error) => record_failure(error, database, findings, &mut incomplete_reason)?,
            }
        }
        match incomplete_reason {
            Some(reason) => findings.not_run(name, format!("incomplete ({scope}): {reason}")),
            None => findings.checked(name, count_before, scope),
        }
        Ok(())
    }

    /// Counts the rows of every table, which makes the server read all of their pages.
    async fn count_rows(
        &self,
        role: &str,
        databases: &[String],
        scope: &str,
        counts: &mut RowCounts,
        findings: &mut Findings,
    ) -> Result<()> {
        let count_before = findings.count;
        let (mut incomplete_reason, mut unlogged) = (None, 0_u64);
        for database in databases {
            let listing = async {
                let session = self.session(role, database).await?;
                let tables = session
                    .rows("list the tables", &format!("{TABLES}{}", TABLES_MAX + 1))
                    .await?;
                let tables = tables
                    .iter()
                    .map(|row| Ok((column(row, 0)?, column(row, 1)?, column(row, 2)?)));
                let tables = tables.collect::<Result<Vec<(String, String, bool)>>>()?;
                Ok::<_, Fault>((session, tables))
            };
            let (mut session, mut tables) = match listing.await {
                Ok(listing) => listing,
                Err(error) => {
                    record_failure(error, database, findings, &mut incomplete_reason)?;
                    continue;
                }
            };
            if tables.len() as i64 > TABLES_MAX {
                tables.pop();
                incomplete_reason = Some(format!("{database} has more than {TABLES_MAX} tables"));
            }
            for (quoted, table, is_unlogged) in tables {
                counts.tables += 1;
                unlogged += u64::from(is_unlogged);
                let query = format!("SELECT count(*) FROM ONLY {quoted}");
                let rows = match session.row("count the rows", &query, &[]).await {
                    Ok(row) => column::<i64>(&row, 0)?,
                    Err(error) => {
                        let location = format!("{database}, {table}");
                        record_failure(error, &location, findings, &mut incomplete_reason)?;
                        // The error may have closed the session.
                        match self.session(role, database).await {
                            Ok(fresh) => session = fresh,
                            Err(error) => {
                                record_failure(error, database, findings, &mut incomplete_reason)?;
                                break;
                            }
                        }
                        continue;
                    }
                };
                counts.add(database, table, rows.unsigned_abs());
            }
        }
        let mut detail =
            format!("read every page of every table, except out-of-line (TOAST) values; {scope}");
        if unlogged > 0 {
            detail.push_str(&format!(
                "; {unlogged} (always empty after recovery)",
                unlogged = count_of(unlogged, "unlogged table")
            ));
        }
        match incomplete_reason {
            Some(reason) => findings.not_run("rows", format!("not all tables were counted: {reason}")),
            None => findings.checked("rows", count_before, detail),
        }
        Ok(())
    }
}

impl RowCounts {
    /// Adds a table's rows to the total, and keeps `largest` sorted by descending row count.
    fn add(&mut self, database: &str, table: String, rows: u64) {
        self.rows += rows;
        let index = self.largest.partition_point(|listed| listed.rows >= rows);
        if index < LARGEST_TABLES_MAX {
            self.largest.truncate(LARGEST_TABLES_MAX - 1);
            let entry = TableRows {
                database: database.into(),
                table,
                rows,
            };
            self.largest.insert(index.min(self.largest.len()), entry);
        }
    }
}

async fn query_server_info(session: &Session) -> Result<ServerInfo> {
    let role_row = session
        .row("query the bootstrap superuser", BOOTSTRAP_ROLE, &[])
        .await?;
    let version_row = session.row("query the server version", VERSION, &[]).await?;
    let info = ServerInfo {
        role: column(&role_row, 0)?,
        version: column(&version_row, 0)?,
        last_commit_at: column(&version_row, 1)?,
    };
    // Column 1 is `rolcanlogin`.
    if column(&role_row, 1)? {
        return Ok(info);
    }
    Err(fault::server(
        ErrorKind::Denied,
        "connect to the scratch server as a superuser",
        format!(
            "the role created by initdb, {:?}, cannot log in, and no other superuser is known",
            info.role
        ),
    ))
}

/// Returns the subject, reason and remedy of the finding for an invalid index or constraint.
fn describe_invalid(name: &str, database: &str, object: &str, table: &str) -> (String, String, String) {
    if name == "indexes" {
        return (
            format!("index {object} ({database})"),
            format!("it is not valid, so queries on {table} do not use it"),
            format!("in the cluster: REINDEX INDEX CONCURRENTLY {object};"),
        );
    }
    (
        format!("constraint {object} of {table} ({database})"),
        "it was never validated: older rows may violate it".into(),
        match table.strip_prefix("domain ") {
            Some(domain) => {
                format!("in the cluster: ALTER DOMAIN {domain} VALIDATE CONSTRAINT \"{object}\";")
            }
            None => format!("in the cluster: ALTER TABLE {table} VALIDATE CONSTRAINT \"{object}\";"),
        },
    )
}

/// Records a failed query. An error caused by the cluster's data is a finding. Any other error, such as a missing
/// library, makes the check incomplete.
fn record_failure(
    error: Fault,
    location: &str,
    findings: &mut Findings,
    incomplete_reason: &mut Option<String>,
) -> Result<()> {
    let kind = error.kind;
    let text = message_unless_interrupted(error)?;
    // An extension's library is not installed on this host.
    let is_missing_library = text.contains("$libdir");
    if matches!(kind, ErrorKind::Corrupt | ErrorKind::Io) && !is_missing_library {
        findings.add(location, text, "restore it from a snapshot in which it is intact");
    } else {
        incomplete_reason.get_or_insert(format!("{location}: {text}"));
    }
    Ok(())
}

/// Returns the error's message, but propagates a cancellation.
fn message_unless_interrupted(error: Fault) -> Result<String> {
    match error.kind {
        ErrorKind::Interrupted => Err(error),
        _ => Ok(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_with_most_rows_are_listed() {
        let mut counts = RowCounts::default();
        for rows in (0..100).chain([1000, 5]) {
            counts.add("shop", format!("public.t{rows}"), rows);
        }
        assert_eq!(counts.largest.len(), LARGEST_TABLES_MAX);
        let rows: Vec<u64> = counts.largest.iter().map(|table| table.rows).collect();
        assert_eq!(rows[..3], [1000, 99, 98]);
        assert!(rows.is_sorted_by(|a, b| a >= b));
        assert_eq!(counts.rows, 4950 + 1005);
    }

    #[test]
    fn corruption_is_a_finding_but_a_missing_library_is_not() {
        let failure = |kind, message: &str| fault::server(kind, "count the rows", message);
        let mut findings = Findings::default();
        let mut incomplete_reason = None;
        let damaged = failure(ErrorKind::Corrupt, "invalid page in block 3");
        record_failure(damaged, "shop, public.t", &mut findings, &mut incomplete_reason).unwrap();
        assert_eq!((findings.count, incomplete_reason.clone()), (1, None));
        let missing_library = failure(ErrorKind::Io, "could not access file \"$libdir/x\"");
        record_failure(
            missing_library,
            "shop, public.u",
            &mut findings,
            &mut incomplete_reason,
        )
        .unwrap();
        assert_eq!(findings.count, 1);
        assert!(incomplete_reason.unwrap().starts_with("shop, public.u: "));
        let stopped = fault::interrupted("x");
        assert!(record_failure(stopped, "shop", &mut findings, &mut None).is_err());
    }

    #[test]
    fn invalid_objects_are_reported_with_a_remedy() {
        let (what, why, fix) = describe_invalid("indexes", "shop", "s.i", "s.t");
        assert_eq!(what, "index s.i (shop)");
        assert!(why.contains("s.t") && fix.ends_with("CONCURRENTLY s.i;"));
        let (_, _, fix) = describe_invalid("constraints", "shop", "c", "s.t");
        assert!(fix.ends_with("ALTER TABLE s.t VALIDATE CONSTRAINT \"c\";"));
        let (_, _, fix) = describe_invalid("constraints", "shop", "c", "domain s.d");
        assert!(fix.contains("ALTER DOMAIN s.d "));
    }
}
