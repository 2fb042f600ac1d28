//! Detects a table that was truncated, rewritten or replaced between the snapshot of `pg_dump` and its lock. Such a table
//! appears empty in the snapshot, and `pg_dump` reports no error.

use crate::{
    Client, DumpError, Result,
    manifest::Database,
    sql::{literal, quoted},
};
use holdfast_core::{Code, ErrorKind, HasKind as _};
use serde::Deserialize;
use std::{collections::HashMap, thread, time::Duration};

/// The pause before a refused check is repeated, in which the server frees the connections of the dump.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Lists the tables whose rows `pg_dump` can read, as [`Table`]. It takes no lock on them.
const TABLES: &str = "SELECT coalesce(jsonb_agg(t), '[]') FROM (
    SELECT c.oid::int8, nspname AS schema, relname AS name, format('%I.%I', nspname, relname) AS label, relfilenode::int8 AS file
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence <> 't'
        AND (c.oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
            OR c.oid IN (SELECT unnest(extconfig) FROM pg_extension))) t";

#[derive(Deserialize)]
struct Table {
    oid: u32,
    schema: String,
    name: String,
    /// The name of a contested table.
    label: String,
    file: u32,
}

/// The file of each table before a dump, by the table's label.
pub(super) struct Files(HashMap<String, u32>);

impl Files {
    /// Reads the files in the dump's `snapshot` or, if `pg_dump` has yet to take its own, the current ones.
    pub fn read(client: &Client, snapshot: Option<&str>) -> Result<Self> {
        let begin = snapshot.map_or_else(String::new, |name| {
            format!(
                "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}; ",
                literal(name)
            )
        });
        let tables: Vec<Table> = client.query(&format!("{begin}{TABLES}"))?;
        Ok(Self(
            tables
                .into_iter()
                .map(|table| (table.label, table.file))
                .collect(),
        ))
    }

    /// Returns the error that repeats the dump, if a dumped table has another file. Call this when `pg_dump` has its locks.
    pub fn find_change(&self, client: &Client, database: &Database) -> Result<Option<DumpError>> {
        let tables: Vec<Table> = client.query(TABLES)?;
        // The first file of a new table has the table's OID.
        let changed = tables.iter().find(|table| {
            table.file != self.0.get(&table.label).copied().unwrap_or(table.oid)
                && !database
                    .omitted_tables
                    .contains(&quoted(&table.schema, &table.name))
        });
        Ok(changed.map(|Table { label, .. }| {
            DumpError::unavailable(format!("table {label} was changed before it was locked"))
                .with_contested_table(label)
                .with_code(Code::Yielded)
        }))
    }

    /// As [`Self::find_change`], after a dump that left no connection for the check.
    pub fn find_change_late(&self, client: &Client, database: &Database) -> Result<Option<DumpError>> {
        match self.find_change(client, database) {
            Err(error) if is_refusal(&error) => {
                thread::park_timeout(RETRY_PAUSE);
                self.find_change(client, database)
            }
            result => result,
        }
    }
}

/// Whether a check failed because the server was unavailable, as it is when it has no free connection.
pub(super) fn is_refusal(error: &DumpError) -> bool {
    error.kind() == ErrorKind::Unavailable
}
