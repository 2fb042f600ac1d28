//! Which indexes are in an order that this machine does not know. Text sorts by rules of the C library or of ICU, which differ from
//! version to version: an index that is whole on its own host looks damaged to `pg_amcheck` on another one.
//!
//! A cluster notes the versions with which it was made (the documentation, "ALTER COLLATION"). From 15 on databases note that of their
//! own collation too; before, the C library's stands beside the collations that came with the cluster.

use super::queries::Server;
use crate::{error::Result, sources::postgres::column};
use holdfast_core::{ErrorKind, HasKind as _};
use std::collections::HashSet;

/// Indexes that are known by name: a bound on what is held of them, which no real cluster comes near.
const INDEXES_MAX: usize = 500_000;

/// As `pg_amcheck` calls them, each with the version that is noted, and the one here. `DEFAULT` stands for the database's own collation,
/// whose number is 100.
const INDEXES: &str = "WITH used AS MATERIALIZED (SELECT DISTINCT unnest(indcollation::oid[]) AS oid FROM pg_index), \
    versions AS MATERIALIZED ( \
        SELECT oid, collversion AS noted, pg_collation_actual_version(oid) AS here FROM pg_collation JOIN used USING (oid) \
        WHERE collversion IS NOT NULL UNION ALL DEFAULT) \
    SELECT format('btree index \"%s.%s.%s\"', current_database(), n.nspname, c.relname), noted, here \
    FROM versions v JOIN pg_index i ON v.oid = ANY (i.indcollation::oid[]) JOIN pg_class c ON c.oid = i.indexrelid \
    JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_am a ON a.oid = c.relam \
    WHERE noted <> here AND a.amname = 'btree' LIMIT ";
const DEFAULT: &str = "SELECT 100::oid, datcollversion, pg_database_collation_actual_version(oid) FROM pg_database \
    WHERE datname = current_database()";
const DEFAULT_BEFORE_15: &str = "(SELECT 100::oid, collversion, pg_collation_actual_version(c.oid) FROM pg_collation c, pg_database \
    WHERE collprovider = 'c' AND collversion IS NOT NULL AND datname = current_database() \
    AND datcollate <> 'POSIX' AND datcollate !~ '^C($|[.])' LIMIT 1)";

/// Indexes whose order cannot be checked here.
#[derive(Debug, Default)]
pub struct Elsewhere {
    indexes: HashSet<String>,
    /// A version that the cluster noted, and the one here.
    versions: Option<(String, String)>,
}

impl Elsewhere {
    /// Asks all databases that take connections.
    ///
    /// # Errors
    /// When it was cancelled. Of a database that cannot be asked nothing is known, and `pg_amcheck` says why.
    pub async fn ask(server: &Server<'_>, role: &str, major: u32) -> Result<Self> {
        let mut this = Self::default();
        let databases = known(server.databases(role).await)?.unwrap_or_default();
        for (database, _) in databases.into_iter().filter(|(_, is_open)| *is_open) {
            known(this.ask_one(server, role, &database, major).await)?;
        }
        Ok(this)
    }

    async fn ask_one(&mut self, server: &Server<'_>, role: &str, database: &str, major: u32) -> Result<()> {
        let session = server.session(role, database).await?;
        let left = INDEXES_MAX.saturating_sub(self.indexes.len());
        let default = if major >= 15 { DEFAULT } else { DEFAULT_BEFORE_15 };
        let query = format!("{}{left}", INDEXES.replace("DEFAULT", default));
        for row in session.rows("compare collation versions", &query).await? {
            self.add(column(&row, 0)?, column(&row, 1)?, column(&row, 2)?);
        }
        Ok(())
    }

    /// One more index.
    pub fn add(&mut self, index: String, noted: &str, here: &str) {
        self.versions
            .get_or_insert_with(|| (noted.to_owned(), here.to_owned()));
        self.indexes.insert(index);
    }

    /// Whether what `pg_amcheck` says of a relation may come from this machine's order alone.
    pub fn explains(&self, relation: &str, message: &str) -> bool {
        message.contains("invariant violated") && self.indexes.contains(relation)
    }

    /// What to say of so many indexes for which it does.
    pub fn told(&self, count: u64) -> String {
        let (noted, here) = self.versions.clone().unwrap_or_default();
        format!(
            "{count} of the text indexes cannot be checked on this host, because its collations differ: the \
             cluster recorded version {noted}, and the indexes are out of order under this host's version \
             {here}. Use --agent to choose a host that matches the cluster's. If the cluster's own host has \
             version {here}, the indexes are corrupt there (REINDEX)"
        )
    }
}

/// What was answered, if anything; passes the wish to stop on.
fn known<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(error) if error.kind() == ErrorKind::Interrupted => Err(error),
        Err(error) => {
            tracing::debug!(%error, "cannot determine collation versions");
            Ok(None)
        }
    }
}
