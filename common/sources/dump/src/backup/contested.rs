//! Remembers the tables for which a dump has yielded, so that its next attempt can finish.
//!
//! That attempt still reads everything from one snapshot. It must therefore lock all tables first, because a table that
//! is truncated later appears empty in the snapshot. But it reads the *contested* tables before the others, and releases
//! each lock as soon as it has read the table.

use super::Plan;
use crate::{
    Result,
    manifest::Database,
    sql::{list, literal},
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum number of remembered tables. The oldest is forgotten first.
const TABLES_MAX: usize = 64;
/// How long an attempt waits for the next truncation. A rarer one is unlikely to coincide with the start of the dump.
const TRUNCATION_WAIT_MAX: &str = "10 seconds";

/// The contested tables of a source, each with its database, from the latest to the oldest. Clones share the list.
#[derive(Clone, Default)]
pub struct Contested(Arc<Mutex<Vec<(String, String)>>>);

impl Contested {
    /// The qualified names of the contested tables of a database, from the latest to the oldest.
    pub fn tables(&self, database: &str) -> Vec<String> {
        let entries = self.entries();
        let found = entries.iter().filter(|(name, _)| name == database);
        found.map(|(_, table)| table.clone()).collect()
    }

    pub(super) fn add(&self, database: &str, table: &str) {
        let entry = (database.to_owned(), table.to_owned());
        let mut entries = self.entries();
        entries.retain(|other| *other != entry);
        entries.insert(0, entry);
        entries.truncate(TABLES_MAX);
    }

    fn entries(&self) -> MutexGuard<'_, Vec<(String, String)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Plan {
    /// Reads the `contested` tables first, and adds any table for which this dump yields.
    #[must_use]
    pub fn with_contested(mut self, contested: Contested) -> Self {
        self.contested = contested;
        self
    }

    /// Waits until the latest contested table is truncated again, if it ever was. A dump that takes its snapshot directly
    /// afterwards has the job's whole interval to read the table.
    pub fn await_truncation(&self, database: &Database) -> Result<()> {
        let tables = self.contested.tables(&database.name);
        let Some(latest) = tables.get(..1) else {
            return Ok(());
        };
        let files = format!(
            "(SELECT sum(relfilenode::int8) FROM pg_class c WHERE relkind = 'r' AND relfilenode <> oid AND {} = 1)",
            rank(latest)
        );
        let block = format!(
            "DECLARE files numeric := {files}; BEGIN \
             WHILE files = {files} AND clock_timestamp() < now() + interval '{TRUNCATION_WAIT_MAX}' LOOP \
             PERFORM pg_sleep(0.05); END LOOP; END"
        );
        let client = self.client.in_database(&database.name);
        if let Err(error) = client.execute(&format!("DO {};", literal(&block))) {
            let error = error.unless_cancelled()?;
            tracing::warn!(%error, "cannot wait for the next truncation; the dump starts now");
        }
        Ok(())
    }
}

/// An expression for the position in `tables`, from 1, of the row `c` of `pg_class` or of the partitioned table that it
/// belongs to. It is null for other tables, and takes no lock.
pub(super) fn rank(tables: &[String]) -> String {
    format!(
        "(SELECT min(rank) FROM unnest(ARRAY[{}]::text[]) WITH ORDINALITY AS contested (name, rank) \
         WHERE name IN (c.oid::regclass::text, pg_partition_root(c.oid)::text))",
        list(tables.iter().map(|table| literal(table)))
    )
}
