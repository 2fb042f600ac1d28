//! The `kubernetes` section of a Source document. `holdfastctl` and the agent validate it with this type.

mod other_nodes;

use holdfast_core::{Fault, Name, SourceRef, fault};
use holdfast_kind::document::{Document, Input, Narrowing, Setting, SourceSettings};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const DOCUMENT: Document = Document {
    check_references: Some(other_nodes::check),
    settings: &[
        Setting::section("instance"),
        Setting {
            placeholder: "All",
            ..Setting::new("namespaces", Narrowing::SelectionOrAll).field(
                Input::Words,
                "Namespaces",
                "Separate them with commas.",
            )
        },
        Setting::new("resources", Narrowing::SelectionOrAll),
        Setting::new("selector", Narrowing::Filter),
        Setting::new("cluster_resources", Narrowing::Scope),
        Setting::new(
            "claims",
            Narrowing::Feature("the contents of claims are no longer backed up"),
        ),
    ],
    ..Document::DEFAULT
};

/// The resource of persistent volume claims.
pub const CLAIMS: &str = "persistentvolumeclaims";
const NAMESPACE_LEN_MAX: usize = 63;

/// Settings of a Kubernetes source. Credentials are set in `agent.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The `[kubernetes.NAME]` section of `agent.toml`. Defaults to the source's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Name>,
    /// The namespaces to back up. Defaults to all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// Namespaces that are not backed up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude_namespaces: Vec<String>,
    /// The resources to back up, as `PLURAL`, `PLURAL.GROUP` or `*.GROUP`. Defaults to all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Resources that are not backed up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude_resources: Vec<String>,
    /// A label selector, in the syntax of `kubectl get --selector`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Which cluster-scoped objects are backed up. Defaults to `related` if `namespaces` is set, and to `all`
    /// otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_resources: Option<ClusterResources>,
    /// Backs up the contents of the selected claims too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claims: Option<ClaimSettings>,
}

impl SourceSettings for Settings {
    fn validate(&self) -> Result<(), String> {
        self.check().map_err(|error| error.to_string())
    }
}

/// The cluster-scoped objects that are backed up in addition to the Namespace objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterResources {
    /// All that pass the filters, and the related ones.
    All,
    /// The definitions of the selected custom resources, and the volumes of the selected claims.
    Related,
    /// No other cluster-scoped objects.
    None,
}

impl Settings {
    /// Checks the names and patterns.
    pub fn check(&self) -> Result<(), Fault> {
        for namespace in self.namespaces.iter().chain(&self.exclude_namespaces) {
            check_namespace(namespace)?;
        }
        if let Some(claims) = &self.claims {
            claims.check()?;
            if matches_any(&self.exclude_resources, CLAIMS)
                || !(self.resources.is_empty() || matches_any(&self.resources, CLAIMS))
            {
                return Err(fault::invalid(format!(
                    "`claims` needs the resource {CLAIMS}, which the source omits"
                )));
            }
        }
        (self.resources.iter().chain(&self.exclude_resources)).try_for_each(|pattern| check_pattern(pattern))
    }

    /// The value of `cluster_resources`, or its default.
    pub fn cluster_scope(&self) -> ClusterResources {
        self.cluster_resources.unwrap_or(if self.namespaces.is_empty() {
            ClusterResources::All
        } else {
            ClusterResources::Related
        })
    }

    /// Whether a namespace is backed up.
    pub fn selects_namespace(&self, name: &str) -> bool {
        let lists = |names: &[String]| names.iter().any(|listed| listed == name);
        (self.namespaces.is_empty() || lists(&self.namespaces)) && !lists(&self.exclude_namespaces)
    }
}

/// The `claims` section of a source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimSettings {
    /// The claims whose contents are not backed up, as `NAMESPACE/NAME`. A final `*` matches any text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// The source that backs up the claims on each other node, by the node's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub other_nodes: BTreeMap<String, SourceRef>,
    /// When the group's run started, in Unix milliseconds. The controller adds it to a job's settings.
    #[serde(skip_serializing)]
    pub run_started_at: Option<i64>,
}

impl ClaimSettings {
    fn check(&self) -> Result<(), Fault> {
        match self
            .exclude
            .iter()
            .find(|pattern| pattern.split('/').count() != 2)
        {
            Some(pattern) => Err(fault::invalid(format!(
                "`claims.exclude` takes NAMESPACE/NAME, not {pattern:?}"
            ))),
            None => Ok(()),
        }
    }

    /// Whether `exclude` matches a claim, which is `NAMESPACE/NAME`.
    pub fn excludes(&self, claim: &str) -> bool {
        self.exclude
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => claim.starts_with(prefix),
                None => claim == pattern,
            })
    }
}

/// Validates the name of a namespace.
pub fn check_namespace(name: &str) -> Result<(), Fault> {
    if name.len() <= NAMESPACE_LEN_MAX && is_label(name) {
        return Ok(());
    }
    Err(fault::invalid(format!("{name:?} is not a valid namespace name")))
}

/// Validates a pattern of resources.
pub fn check_pattern(pattern: &str) -> Result<(), Fault> {
    if pattern
        .strip_prefix("*.")
        .unwrap_or(pattern)
        .split('.')
        .all(is_label)
    {
        return Ok(());
    }
    Err(fault::invalid(format!(
        "{pattern:?} is not a valid resource; use a lower-case plural such as secrets, deployments.apps or *.example.com"
    )))
}

fn is_label(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Whether a pattern matches a resource, which is `PLURAL.GROUP`, or `PLURAL` in the core group.
pub fn matches(pattern: &str, resource: &str) -> bool {
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    pattern == resource || pattern == plural || pattern.strip_prefix("*.") == Some(group)
}

/// Whether any of the patterns matches a resource.
pub fn matches_any(patterns: &[String], resource: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, resource))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_plurals_and_groups() {
        for pattern in ["widgets", "widgets.example.com", "*.example.com"] {
            assert!(check_pattern(pattern).is_ok() && matches(pattern, "widgets.example.com"));
        }
        for pattern in ["widget", "widgets.example", "*.com"] {
            assert!(!matches(pattern, "widgets.example.com"), "{pattern}");
        }
        for pattern in ["", "*", "*.", "Secret", "pods/exec"] {
            assert!(check_pattern(pattern).is_err(), "{pattern}");
        }
    }
}
