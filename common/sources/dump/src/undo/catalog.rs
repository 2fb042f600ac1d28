//! Describes the tables of a state.

use super::schema::is_widening;
use crate::{
    Client, DumpError, Result,
    sql::{list, literal},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The tables of a state, by their qualified names in SQL syntax.
#[derive(Default, Deserialize)]
pub(super) struct Catalog {
    pub encoding: String,
    pub is_standby: bool,
    /// The names to skip that match a table, as the user gave them.
    pub skipped: Vec<String>,
    pub tables: BTreeMap<String, Table>,
    /// The files of the catalogs that store large objects.
    pub large_object_files: Vec<u32>,
}

#[derive(Clone, Deserialize)]
pub(super) struct Table {
    pub oid: u32,
    pub name: String,
    /// The relfilenode, which is 0 for a partitioned table.
    pub file: u32,
    pub kind: Kind,
    /// The name of the partitioned table at the top.
    pub root: Option<String>,
    pub is_skipped: bool,
    pub columns: Vec<Column>,
    /// The primary key, or else a unique key without nulls. It is empty if there is neither.
    pub key: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    Logged,
    Unlogged,
    Partitioned,
    MaterializedView,
}

#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Column {
    pub name: String,
    pub number: i16,
    pub type_oid: u32,
    pub type_name: String,
    pub type_modifier: i32,
}

impl Column {
    /// The type's name, with the length of a `varchar`.
    fn full_type(&self) -> String {
        /// The modifier includes the size of a value's header.
        const HEADER_LEN: i32 = 4;
        match self.type_name.as_str() {
            "character varying" if self.type_modifier >= HEADER_LEN => {
                format!("character varying({})", self.type_modifier - HEADER_LEN)
            }
            name => name.to_owned(),
        }
    }
}

impl Catalog {
    /// Describes the tables that are stored in `files`, or all tables.
    pub fn read(scratch: &Client, files: Option<&BTreeSet<u32>>, skip_tables: &[String]) -> Result<Self> {
        let request = format!(
            "{}, ARRAY[{}]::oid[], ARRAY[{}]::text[]",
            files.is_none(),
            list(files.into_iter().flatten().map(u32::to_string)),
            list(skip_tables.iter().map(|name| literal(name)))
        );
        scratch.query(&include_str!("catalog.sql").replace("{request}", &request))
    }
}

impl Table {
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Whether `[DATABASE.]SCHEMA.TABLE` is this table or its root. Quotes are ignored, because a scan does not quote keywords.
    pub fn is_named(&self, qualified: &[u8]) -> bool {
        let plain = |name: &str| format!(".{name}").replace('"', "");
        let qualified = plain(&String::from_utf8_lossy(qualified));
        let mut names = self.root.iter().chain([&self.name]);
        names.any(|name| qualified.ends_with(&plain(name)))
    }

    /// Whether `later` is the same table in the same file, with at least the same columns. Otherwise, rows may have
    /// changed without a write to their blocks.
    pub fn is_retained_in(&self, later: &Self) -> bool {
        (self.oid, self.file) == (later.oid, later.file)
            && self.columns.iter().all(|column| later.columns.contains(column))
    }

    /// Fails unless the rows of `later` can be compared with those of this table.
    pub fn check_comparable(&self, later: &Self) -> Result<()> {
        for column in &self.columns {
            let name = &column.name;
            let problem = match later.column(name) {
                Some(other)
                    if (&other.type_name, other.type_modifier)
                        == (&column.type_name, column.type_modifier) =>
                {
                    continue;
                }
                Some(other) if is_widening(&column.full_type(), &other.full_type()) => continue,
                // `Lost` requires a decision about it.
                Some(_) if !self.key.is_empty() && !self.key.contains(name) => continue,
                Some(_) => {
                    format!("the incident changed the type of the column {name:?}, which identifies the rows")
                }
                None if self.key.is_empty() || self.key.contains(name) => {
                    format!(
                        "the incident dropped the column {name:?}, and no remaining key identifies the rows"
                    )
                }
                None => continue,
            };
            return Err(refusal(&self.name, &problem));
        }
        Ok(())
    }
}

/// The error for a table whose changes cannot be undone exactly.
pub(super) fn refusal(table: &str, reason: &str) -> DumpError {
    DumpError::unsupported(format!("{table}: {reason}"))
}
