//! The `[journald]` section of `agent.toml`.

use serde::Deserialize;
use std::path::PathBuf;

/// The `[journald]` section of `agent.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JournaldConfig {
    /// Whether log sources may read the journal.
    pub allow: bool,
    /// A directory of journal files to read instead of the system's journal.
    pub directory: Option<PathBuf>,
}
