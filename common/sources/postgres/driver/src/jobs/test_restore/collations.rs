//! Finds indexes that were built with a different collation version than this host's. Text is sorted by the C library
//! or ICU, whose rules change between versions. An index that is intact on its own host can therefore appear corrupt to
//! `pg_amcheck` on another.
//!
//! A PostgreSQL cluster records the collation versions with which it was created (see "ALTER COLLATION" in the
//! PostgreSQL documentation). From version 15, each database also records the version of its default collation. For
//! older clusters, the C library's version is taken from the collations that were created with the cluster.

use super::queries::Server;
use crate::source::column;
use holdfast_core::{ErrorKind, Result};
use std::collections::HashSet;

/// Maximum number of index names held in memory. No real cluster comes close.
const INDEXES_MAX: usize = 500_000;

/// Lists the affected indexes as `pg_amcheck` names them, each with the recorded version and this host's version. The
/// word `DEFAULT` in the text is replaced by one of the two queries below, which cover the database's default collation
/// (OID 100). The caller appends the row limit.
const INDEXES: &str = "WITH used AS MATERIALIZED (SELECT DISTINCT unnest(indcollation::oid[]) AS oid FROM pg_index), \
    versions AS MATERIALIZED ( \
        SELECT oid, collversion AS noted, pg_collation_actual_version(oid) AS here FROM pg_collation JOIN used USING (oid) \
        WHERE collversion IS NOT NULL UNION ALL DEFAULT) \
    SELECT format('btree index \"%s.%s.%s\"', current_database(), n.nspname, c.relname), noted, here \
    FROM versions v JOIN pg_index i ON v.oid = ANY (i.indcollation::oid[]) JOIN pg_class c ON c.oid = i.indexrelid \
    JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_am a ON a.oid = c.relam \
    WHERE noted <> here AND a.amname = 'btree' LIMIT ";
const DEFAULT_COLLATION: &str = "SELECT 100::oid, datcollversion, pg_database_collation_actual_version(oid) FROM pg_database \
    WHERE datname = current_database()";
const DEFAULT_COLLATION_BEFORE_15: &str = "(SELECT 100::oid, collversion, pg_collation_actual_version(c.oid) FROM pg_collation c, pg_database \
    WHERE collprovider = 'c' AND collversion IS NOT NULL AND datname = current_database() \
    AND datcollate <> 'POSIX' AND datcollate !~ '^C($|[.])' LIMIT 1)";

/// The indexes whose order cannot be checked on this host.
#[derive(Debug, Default)]
pub struct CollationMismatches {
    indexes: HashSet<String>,
    /// The recorded and the local collation version of the first mismatch, which the report gives as an example.
    versions: Option<(String, String)>,
}

impl CollationMismatches {
    /// Queries all databases that accept connections.
    ///
    /// # Errors
    /// If the job is cancelled. A database that cannot be queried is skipped; `pg_amcheck` reports the reason.
    pub async fn query(server: &Server<'_>, role: &str, major: u32) -> Result<Self> {
        let mut mismatches = Self::default();
        let databases = ignore_errors(server.databases(role).await)?.unwrap_or_default();
        for (database, _) in databases
            .into_iter()
            .filter(|(_, accepts_connections)| *accepts_connections)
        {
            ignore_errors(mismatches.query_database(server, role, &database, major).await)?;
        }
        Ok(mismatches)
    }

    async fn query_database(
        &mut self,
        server: &Server<'_>,
        role: &str,
        database: &str,
        major: u32,
    ) -> Result<()> {
        let session = server.session(role, database).await?;
        let remaining = INDEXES_MAX.saturating_sub(self.indexes.len());
        let default = if major >= 15 {
            DEFAULT_COLLATION
        } else {
            DEFAULT_COLLATION_BEFORE_15
        };
        let sql = format!("{}{remaining}", INDEXES.replace("DEFAULT", default));
        for row in session.rows("compare collation versions", &sql).await? {
            self.add(column(&row, 0)?, column(&row, 1)?, column(&row, 2)?);
        }
        Ok(())
    }

    /// Adds an index with its recorded collation version and this host's version.
    pub fn add(&mut self, index: String, recorded: &str, local: &str) {
        self.versions
            .get_or_insert_with(|| (recorded.to_owned(), local.to_owned()));
        self.indexes.insert(index);
    }

    /// Whether a collation mismatch alone could explain what `pg_amcheck` reported for a relation.
    pub fn explains(&self, relation: &str, message: &str) -> bool {
        message.contains("invariant violated") && self.indexes.contains(relation)
    }

    /// The message for `count` indexes that could not be checked because of a mismatch.
    pub fn describe(&self, count: u64) -> String {
        let (recorded, local) = self.versions.clone().unwrap_or_default();
        format!(
            "{count} of the text indexes cannot be checked on this host, because its collations differ: the \
             cluster recorded version {recorded}, and the indexes are out of order under this host's version \
             {local}. Use --agent to choose a host that matches the cluster's. If the cluster's own host has \
             version {local}, the indexes are corrupt there (REINDEX)"
        )
    }
}

/// Logs and ignores any error except cancellation.
fn ignore_errors<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(result) => Ok(Some(result)),
        Err(error) if error.kind == ErrorKind::Interrupted => Err(error),
        Err(error) => {
            tracing::debug!(%error, "cannot determine collation versions");
            Ok(None)
        }
    }
}
