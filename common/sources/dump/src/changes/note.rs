//! The notes of the stored stream, which state what its changes alone do not show.
//!
//! A *window* is the time between two consecutive `Vouch` entries. A *copy* is a dump of the definitions or of some
//! tables. It is stored in the stream, and replaces that part of the base.

use super::{Cut, layout::Layout};
use holdfast_postgres::quote::{identifier_bytes, identifier_if_needed};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// A note. It is stored as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Note {
    /// Precedes each `Vouch`.
    Checked {
        /// The sequences that could not be read.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        unread: Vec<String>,
        /// The copies that are being taken. Any other unfinished one has failed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        copies: Vec<u64>,
    },
    /// Definitions changed at an unknown time within the window that the next `Vouch` ends.
    Changed {
        /// The fingerprint at that `Vouch`.
        fingerprint: String,
        /// The tables whose earlier rows and changes no longer apply.
        tables: Vec<ChangedTable>,
    },
    /// The open transaction changed a table in a way that cannot be replayed.
    Skipped {
        /// The table.
        table: TableName,
        /// Why the change is not stored.
        reason: SkipReason,
    },
    /// The open transaction changed a table that is not streamed under this name, because it is excluded, new, renamed or
    /// was unlogged. A restore does not need those changes, but an undo does. Version 0.4.0 does not record this.
    /// After `Dropped`, it is a name under which a table of the window's drops may have been changed.
    Omitted(TableName),
    /// The open transaction dropped these objects. It has no changes, and repeats an earlier commit of its window.
    Dropped(Vec<DroppedObject>),
    /// The open transaction is an undo, and this is one of its markers.
    Undone(String),
    /// The snapshot of a copy will contain every earlier transaction.
    CopyStarted(CopyOrder),
    /// All parts of a copy precede this note.
    CopyFinished {
        /// The ID of the copy.
        id: u64,
        /// The transactions that it contains.
        cut: Cut,
    },
}

/// The name of a table. Names are compared without their quoting, because only the server knows its keywords.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TableName {
    /// The schema, a zero byte and the name, in the database's encoding and in hexadecimal.
    pub(super) key: String,
    pub(super) quoted: String,
}

impl Ord for TableName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

impl PartialOrd for TableName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TableName {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for TableName {}

impl TableName {
    /// The qualified name in SQL syntax.
    pub fn quoted(&self) -> &str {
        &self.quoted
    }

    /// `SCHEMA.TABLE` without quotes.
    pub fn unquoted(&self) -> String {
        String::from_utf8_lossy(&self.key()).replace('\0', ".")
    }

    /// The table that a change names.
    pub fn of(table: &super::decode::Table<'_>) -> Self {
        Self::from_key(&[&table.schema.unquoted()[..], b"\0", &table.name.unquoted()].concat())
    }

    /// The inverse of [`Self::key`].
    pub(crate) fn from_key(key: &[u8]) -> Self {
        let parts = Vec::from_iter(key.split(|byte| *byte == 0).map(identifier_if_needed));
        Self {
            key: hex::encode(key),
            quoted: String::from_utf8_lossy(&parts.join(&b'.')).into_owned(),
        }
    }

    /// The schema, a zero byte and the name, in the database's encoding.
    pub(crate) fn key(&self) -> Vec<u8> {
        hex::decode(&self.key).unwrap_or_default()
    }

    /// Whether this is the table with a name as the manifest of a dump quotes it.
    pub fn is_fully_quoted_as(&self, name: &str) -> bool {
        self.pattern() == name.as_bytes()
    }

    /// A pattern of `pg_dump` that matches only this table, in the database's encoding.
    pub(crate) fn pattern(&self) -> Vec<u8> {
        let parts = Vec::from_iter(self.key().split(|byte| *byte == 0).map(identifier_bytes));
        parts.join(&b'.')
    }
}

/// A table that was created, altered, renamed or dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedTable {
    pub(crate) table: TableName,
    /// Whether a table of this name has rows to restore afterwards.
    pub(super) needs_copy: bool,
    /// The first commit that is known to have changed its definition.
    pub(super) since_lsn: Option<u64>,
    /// The table of this name afterwards. Version 0.4.0 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) layout: Option<Layout>,
}

/// Why a change cannot be replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    /// An update or deletion does not identify its row.
    NoKey,
    /// It exceeds [`CHANGE_LEN_MAX`](super::CHANGE_LEN_MAX).
    TooLarge,
    /// It may have been made while the table's schema had another name.
    Unknown,
}

impl SkipReason {
    /// The cause and its remedy.
    pub fn describe(self, table: &TableName) -> String {
        let table = table.quoted.clone();
        match self {
            Self::NoKey => super::range::End::NoKey(table).to_string(),
            Self::TooLarge => super::range::End::TooLarge(table).to_string(),
            Self::Unknown => format!("{table} may have been changed while its schema had another name"),
        }
    }
}

/// A dropped table or column.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedObject {
    /// The table.
    pub table: TableName,
    /// The column in SQL syntax, unless the whole table was dropped.
    pub column: Option<String>,
    /// Whether the table's schema was dropped too.
    #[serde(default)]
    pub with_schema: bool,
    /// The end of the commit that gave the table's name to another table, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_at: Option<u64>,
}

/// What a copy contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOrder {
    /// Identifies the copy within its stream.
    pub id: u64,
    /// Set if it has all definitions, the values of the sequences, the roles and a manifest.
    pub fingerprint: Option<String>,
    /// The tables whose rows it has.
    pub tables: Vec<TableName>,
}

/// A file of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The output of `pg_dump`.
    Archive = 0,
    /// The script that defines the roles.
    Globals = 1,
    /// The manifest of the dump.
    Manifest = 2,
}

impl Part {
    pub(super) fn parse(byte: u8) -> Option<Self> {
        [Self::Archive, Self::Globals, Self::Manifest]
            .get(usize::from(byte))
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_the_server_has_quoted_equals_the_one_in_the_stream() {
        let in_stream = TableName::from_key(b"public\0order");
        let from_server = TableName {
            quoted: "public.\"order\"".into(),
            ..in_stream.clone()
        };
        assert_ne!(in_stream.quoted(), from_server.quoted());
        assert!(in_stream == from_server && in_stream.cmp(&from_server).is_eq());
        assert_ne!(in_stream, TableName::from_key(b"public\0orders"));
    }
}
