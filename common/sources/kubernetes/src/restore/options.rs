//! The options of a restore. A job may pass all of them to an agent.

use crate::{
    Result,
    object::Identity,
    settings::{check_namespace, check_pattern, matches},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What to restore, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// The namespaces of the snapshot to restore. Defaults to all.
    pub namespaces: Vec<String>,
    /// New names for namespaces of the snapshot.
    pub map_namespaces: BTreeMap<String, String>,
    /// Patterns of the resources to restore, optionally followed by `/NAME`. Defaults to all.
    pub resources: Vec<String>,
    /// Patterns of resources that are not restored.
    pub exclude_resources: Vec<String>,
    /// The policy for objects that already exist.
    pub existing: Existing,
    /// Whether the status of custom resources is restored.
    pub status: bool,
}

/// The policy for objects that already exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Existing {
    /// Keep them.
    #[default]
    Skip,
    /// Update them to the state in the snapshot.
    Replace,
    /// Change nothing if a namespaced object exists.
    Fail,
}

impl Options {
    /// Checks the names and patterns.
    ///
    /// # Errors
    /// `Invalid` for a malformed namespace or pattern.
    pub fn check(&self) -> Result<()> {
        let mapped = self.map_namespaces.iter().flat_map(|(old, new)| [old, new]);
        for namespace in self.namespaces.iter().chain(mapped) {
            check_namespace(namespace)?;
        }
        let included = self.resources.iter().map(|filter| split_filter(filter).0);
        included
            .chain(self.exclude_resources.iter().map(String::as_str))
            .try_for_each(check_pattern)
    }

    /// Whether a filter selects the object by its name.
    pub(super) fn selects_by_name(&self, id: &Identity) -> bool {
        let mut filters = self.resources.iter().map(|filter| split_filter(filter));
        filters.any(|(pattern, name)| matches(pattern, &id.resource) && name == Some(id.name.as_str()))
    }
}

/// The resource pattern and the object name of `RESOURCE[/NAME]`.
pub(super) fn split_filter(filter: &str) -> (&str, Option<&str>) {
    filter
        .split_once('/')
        .map_or((filter, None), |(pattern, name)| (pattern, Some(name)))
}
