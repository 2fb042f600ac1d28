//! The `postgres_dump` section of a Source document. `holdfastctl` and the agent validate it with this type.

use holdfast_core::Name;
use holdfast_kind::document::{Document, Input, Narrowing, Setting, SourceSettings};
use serde::{Deserialize, Serialize};

pub(crate) const DOCUMENT: Document = Document {
    title: Some("PostgreSQL dump"),
    settings: &[
        Setting::section("instance"),
        Setting {
            placeholder: "All",
            ..Setting::new("databases", Narrowing::SelectionOrAll).field(
                Input::Lines,
                "Databases",
                "One name per line.",
            )
        },
        Setting::new("tables", Narrowing::SelectionOrAll),
        Setting::new("content", Narrowing::Scope),
        Setting::new(
            "globals",
            Narrowing::Feature("roles and tablespace definitions are no longer backed up"),
        ),
    ],
    ..Document::DEFAULT
};

/// Settings of a dump source. Addresses and credentials are set in `agent.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The `[postgres_dump.NAME]` section of `agent.toml`. Defaults to the source's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Name>,
    /// The databases to dump. Defaults to all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub databases: Vec<String>,
    /// Databases that are not dumped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude_databases: Vec<String>,
    /// Patterns of the tables whose rows are dumped. Defaults to all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<String>,
    /// Patterns of tables whose rows are not dumped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude_tables: Vec<String>,
    /// Whether definitions, rows or both are dumped.
    pub content: Content,
    /// Whether roles and tablespace definitions are dumped.
    pub globals: bool,
    /// Whether the dump is aborted when another session waits for one of its locks.
    pub yield_to_locks: bool,
}

impl SourceSettings for Settings {}

impl Default for Settings {
    fn default() -> Self {
        Self {
            instance: None,
            databases: Vec::new(),
            exclude_databases: Vec::new(),
            tables: Vec::new(),
            exclude_tables: Vec::new(),
            content: Content::All,
            globals: true,
            yield_to_locks: false,
        }
    }
}

/// What a dump contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Content {
    /// Definitions and rows.
    All,
    /// Definitions only.
    Schema,
    /// Rows only.
    Data,
}
