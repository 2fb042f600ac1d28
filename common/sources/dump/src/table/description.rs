//! Reads the description of a table from a server's catalog.

use crate::{
    Client, DumpError, Result,
    sql::{literal, quoted},
};
use serde::Deserialize;

/// A table's name, and its description if it exists.
#[derive(Deserialize)]
pub(super) struct Lookup {
    pub(super) schema: String,
    pub(super) name: String,
    pub(super) has_schema: bool,
    pub(super) table: Option<Table>,
}

/// A table's description. `kind` is its `relkind` ('r' for an ordinary and 'p' for a partitioned table), and `key`
/// lists the columns of its primary key.
#[derive(Deserialize)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "independent properties from the catalog"
)]
pub struct Table {
    /// Whether it or a partition is unlogged. Physical backups contain no rows of such tables.
    pub is_unlogged: bool,
    /// The schema and name of the table and all its partitions.
    pub(super) tree: Vec<(String, String)>,
    pub(super) kind: char,
    pub(super) is_partition: bool,
    pub(super) encoding: String,
    pub(super) columns: Vec<Column>,
    pub(super) key: Vec<String>,
    pub(super) sequences: Vec<Sequence>,
    /// Whether `ON CONFLICT` can be used. Rules and deferrable or temporal keys preclude it.
    pub(super) allows_upsert: bool,
    pub(super) has_foreign_partition: bool,
    /// The enabled rules of the table, and the enabled triggers of the table and its partitions, except those that
    /// implement constraints.
    pub(super) triggers: Vec<Trigger>,
    /// The kind and name of the publications and extended statistics that refer to it.
    pub(super) attachments: Vec<(String, String)>,
    /// The number of views, foreign keys and child tables that depend on it.
    pub(super) dependents: u64,
    /// The file numbers of the table and its partitions. They change if it is recreated, truncated or rewritten.
    pub(super) files: Vec<u32>,
    /// The schema, name and file number of each table that its foreign keys refer to.
    pub(super) parents: Vec<(String, String, u32)>,
    /// For each foreign key among `dependents`, the schema and name of its table.
    pub(super) referrers: Vec<(String, String)>,
    /// Whether other tables inherit from it. Partitions do not count.
    pub(super) has_children: bool,
    /// Whether it inherits from another table. Partitions do not count.
    pub(super) has_parent: bool,
}

#[derive(Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) r#type: String,
    pub(super) is_generated: bool,
    pub(super) is_always_identity: bool,
    /// The equality operator of the primary key for this column. Its schema may not be in the search path.
    pub(super) equals: String,
}

#[derive(Deserialize)]
pub(super) struct Sequence {
    pub(super) schema: String,
    pub(super) name: String,
    pub(super) column: String,
    pub(super) value: Option<i64>,
    pub(super) is_ascending: bool,
    /// Whether the column owns the sequence. Otherwise only the column's default refers to it, and it is not dropped
    /// with the table.
    pub(super) is_owned: bool,
}

#[derive(Deserialize)]
pub(super) struct Trigger {
    pub(super) schema: String,
    pub(super) table: String,
    pub(super) name: String,
    pub(super) on_insert: bool,
    pub(super) on_update: bool,
    /// `TRIGGER` or `RULE`.
    pub(super) kind: String,
    /// When it fires, as in `pg_trigger.tgenabled`.
    pub(super) mode: char,
}

impl Lookup {
    pub(super) fn find(client: &Client, name: &str) -> Result<Self> {
        let found: Option<Self> =
            client.query(&format!(include_str!("description.sql"), name = literal(name)))?;
        found.ok_or_else(|| {
            DumpError::invalid(format!("{name:?} is not a valid table name; use SCHEMA.TABLE"))
        })
    }

    pub(super) fn quoted(&self) -> String {
        quoted(&self.schema, &self.name)
    }
}

impl Table {
    /// Describes a table of a scratch server.
    ///
    /// # Errors
    /// `NotFound` if there is no such table.
    pub fn require(client: &Client, name: &str) -> Result<Self> {
        let table = Lookup::find(client, name)?
            .table
            .filter(|table| matches!(table.kind, 'r' | 'p'));
        table.ok_or_else(|| {
            let message = format!("the backup has no table {name:?} at that time; check its schema and --database, or select an earlier time with --at");
            DumpError::not_found(message)
        })
    }

    /// The quoted names of the table and its partitions.
    pub fn quoted_names(&self) -> impl Iterator<Item = String> {
        self.tree.iter().map(|(schema, name)| quoted(schema, name))
    }

    /// The schema and name of the table, its partitions and its sequences.
    pub(crate) fn relations(&self) -> impl Iterator<Item = (&String, &String)> {
        let tables = self.tree.iter().map(|(schema, name)| (schema, name));
        tables.chain(
            self.sequences
                .iter()
                .map(|sequence| (&sequence.schema, &sequence.name)),
        )
    }
}
