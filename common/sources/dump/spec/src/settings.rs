//! The `postgres_dump` section of a Source document. `holdfastctl` and the agent validate it with this type.

use holdfast_core::Name;
use holdfast_kind::document::{Document, Input, Narrowing, Setting, SourceSettings};
use serde::{Deserialize, Serialize};

/// The maximum of [`Settings::jobs`].
pub const JOBS_MAX: usize = 16;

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
        Setting::new(
            "continuous",
            Narrowing::Feature("changes between dumps are no longer recoverable"),
        )
        .field(
            Input::Flag,
            "Store every change, for point-in-time recovery",
            "Requires exactly one database.",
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
    /// Whether the database's logical stream is stored for point-in-time recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
    /// The number of connections that dump one database in parallel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs: Option<usize>,
}

impl SourceSettings for Settings {
    fn validate(&self) -> Result<(), String> {
        if self.jobs.is_some_and(|jobs| !(1..=JOBS_MAX).contains(&jobs)) {
            return Err(format!("`jobs` must be between 1 and {JOBS_MAX}"));
        }
        let requirement = match self.databases.as_slice() {
            _ if !self.continuous => return Ok(()),
            [] | [_, _, ..] => "exactly one name in `databases`; define one source for each database",
            [name] if self.exclude_databases.contains(name) => {
                "a database that is not in `exclude_databases`"
            }
            _ if self.content != Content::All => "`content: all`",
            _ if !self.tables.is_empty() => "the whole database; replace `tables` with `exclude_tables`",
            _ => return Ok(()),
        };
        Err(format!("`continuous` requires {requirement}"))
    }

    fn journal(&self) -> &'static str {
        if self.continuous { "continuous" } else { "" }
    }

    fn for_unplanned_base(&self) -> Option<String> {
        let yielding = Self {
            yield_to_locks: true,
            ..self.clone()
        };
        serde_json::to_string(&yielding).ok().filter(|_| self.continuous)
    }
}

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
            yield_to_locks: true,
            continuous: false,
            jobs: None,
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
