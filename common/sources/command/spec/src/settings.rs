//! The settings in a source document.

use holdfast_kind::document::Document;
use serde::{Deserialize, Serialize};

pub(crate) const DOCUMENT: Document = Document {};

/// The `command` section of a Source document. It is empty: the source's name selects a section of `agent.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {}
