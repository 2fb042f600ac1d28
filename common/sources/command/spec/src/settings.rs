//! The settings in a source document.

use holdfast_kind::document::{Document, SourceSettings};
use serde::{Deserialize, Serialize};

pub(crate) const DOCUMENT: Document = Document {
    note: "The host defines the command in the section `[command.NAME]` of its agent.toml, where NAME is the source’s name.",
    ..Document::DEFAULT
};

/// The `command` section of a Source document. It is empty: the source's name selects a section of `agent.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {}

impl SourceSettings for Settings {}
