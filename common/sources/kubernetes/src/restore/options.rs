//! The options of a restore. A job may pass all of them to an agent, except those that are not serialised.

use super::Drill;
use crate::{
    ClusterConfig,
    object::Identity,
    settings::{check_namespace, check_pattern, matches},
};
use holdfast_core::{Result, SourceRef};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Not};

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
    /// New storage classes, by saved name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub map_storage_classes: BTreeMap<String, String>,
    /// The nodes on which new volumes are created, by the name of the original node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub map_nodes: BTreeMap<String, String>,
    /// Whether claims are restored as in a snapshot without their contents.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_claim_contents: bool,
    /// Whether helper Pods never run as root.
    #[serde(skip_serializing_if = "Not::not")]
    pub unprivileged_helper: bool,
    /// Whether a claim that is smaller than its files requests more space.
    #[serde(skip_serializing_if = "Not::not")]
    pub enlarge_claims: bool,
    /// The sources that the same operation restores. Workloads wait for their claims.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub with_sources: Vec<SourceRef>,
    /// The image of helper Pods. It sees the restored files, so a controller must not choose it.
    #[serde(skip)]
    pub helper_image: Option<String>,
    /// Confines the restore to the namespaces of this drill.
    #[serde(skip)]
    pub drill: Option<Drill>,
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

    /// Adds the settings of the target cluster's section, which the options override.
    #[must_use]
    pub fn with_defaults_of(&self, cluster: &ClusterConfig) -> Self {
        let merge = |defaults: &BTreeMap<String, String>, own: &BTreeMap<String, String>| {
            defaults.clone().into_iter().chain(own.clone()).collect()
        };
        Self {
            map_storage_classes: merge(&cluster.map_storage_classes, &self.map_storage_classes),
            map_nodes: merge(&cluster.map_nodes, &self.map_nodes),
            unprivileged_helper: self.unprivileged_helper || cluster.unprivileged_helper,
            enlarge_claims: self.enlarge_claims || cluster.enlarge_claims,
            helper_image: self.helper_image.clone().or_else(|| cluster.helper_image.clone()),
            ..self.clone()
        }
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
