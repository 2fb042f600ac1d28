//! The definitions that masking rules are checked against, as `schema.sql` returns them.

use serde::Deserialize;
use std::fmt;

/// The schema and the name of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Name(pub String, pub String);

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", toml_key(&self.0), toml_key(&self.1))
    }
}

/// A name as it is written in the file of rules.
pub(super) fn toml_key(name: &str) -> String {
    if !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    {
        return name.into();
    }
    serde_json::Value::from(name).to_string()
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Table {
    pub name: Name,
    /// The table whose rules apply: the topmost ancestor of a partition, and otherwise the table itself.
    pub root: Name,
    pub is_partitioned: bool,
    /// For a table of an extension, the `WHERE` clause that selects the user's rows.
    pub filter: String,
    pub columns: Vec<Column>,
    pub foreign_keys: Vec<ForeignKey>,
    pub checks: Vec<Check>,
}

impl Table {
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The columns that a dump contains. The target computes the others.
    pub fn stored_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_generated)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Column {
    pub name: String,
    pub type_name: String,
    pub class: Class,
    /// The maximum number of characters.
    pub len_max: Option<usize>,
    /// Whether it is an array of strings, whose length may be limited.
    pub is_text_array: bool,
    /// The labels of its enum, or of the enums inside an array, a range or a composite type.
    pub labels: Vec<String>,
    pub is_required: bool,
    pub is_generated: bool,
    /// Whether it is part of a unique index or an exclusion constraint.
    pub is_unique: bool,
    /// Whether such an index has `NULLS NOT DISTINCT`.
    pub has_one_null: bool,
    pub has_sequence: bool,
    pub is_partition_key: bool,
    /// Whether its type is one such as `regclass`, whose text depends on the search path, or an array of one.
    pub names_objects: bool,
}

impl Column {
    pub fn is_text(&self) -> bool {
        matches!(self.class, Class::Text | Class::CaselessText)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Class {
    #[default]
    Text,
    /// `citext`.
    CaselessText,
    Integer,
    Uuid,
    /// Another number, a Boolean, a time or an enum.
    Scalar,
    Other,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct ForeignKey {
    pub name: String,
    /// The root of the referenced table.
    pub parent: Name,
    /// Each referencing column, with the referenced one.
    pub columns: Vec<(String, String)>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Check {
    pub name: String,
    pub condition: String,
    pub columns: Vec<String>,
}
