//! The identity of an API object, and access to its JSON that cannot panic.

use holdfast_core::escape;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};
use std::fmt;

pub(crate) const NAMESPACES: &str = "namespaces";
pub(crate) const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) use holdfast_kubernetes_spec::CLAIMS;
pub(crate) const PODS: &str = "pods";

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The address of one object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
    /// `PLURAL.GROUP`, or `PLURAL` in the core group.
    pub resource: String,
    pub api_version: String,
    pub namespace: Option<String>,
    pub name: String,
}

impl Identity {
    /// Returns `None` if the object has no usable name or version.
    pub(crate) fn of(resource: &str, object: &Value) -> Option<Self> {
        let present = |pointer| Some(text(object, pointer)).filter(|text| !matches!(*text, "" | "." | ".."));
        Some(Self {
            resource: resource.into(),
            api_version: present("/apiVersion")?.into(),
            namespace: present("/metadata/namespace").map(String::from),
            name: present("/metadata/name")?.into(),
        })
    }

    /// An object of a cluster-scoped resource that is served as `v1`.
    pub(crate) fn cluster_scoped(resource: &str, name: &str) -> Self {
        Self {
            resource: resource.into(),
            api_version: match resource.split_once('.') {
                Some((_, group)) => format!("{group}/v1"),
                None => "v1".into(),
            },
            namespace: None,
            name: name.into(),
        }
    }

    /// An object of a namespaced resource that is served as `v1`.
    pub(crate) fn namespaced(resource: &str, namespace: &str, name: &str) -> Self {
        Self {
            namespace: Some(namespace.into()),
            ..Self::cluster_scoped(resource, name)
        }
    }

    pub(crate) fn collection_url(&self) -> String {
        collection_url(&self.api_version, &self.resource, self.namespace.as_deref())
    }

    pub(crate) fn url(&self) -> String {
        format!("{}/{}", self.collection_url(), encode(&self.name))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.namespace.as_ref().map(|namespace| format!("{namespace}/"));
        let plural = plural(&self.resource);
        f.write_str(&escape(&format!(
            "{}{plural}/{}",
            namespace.unwrap_or_default(),
            self.name
        )))
    }
}

fn plural(resource: &str) -> &str {
    resource.split_once('.').map_or(resource, |(plural, _)| plural)
}

pub(crate) fn version_url(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", encode(group), encode(version)),
        None => format!("/api/{}", encode(api_version)),
    }
}

pub(crate) fn collection_url(api_version: &str, resource: &str, namespace: Option<&str>) -> String {
    let scope = namespace.map(|namespace| format!("/namespaces/{}", encode(namespace)));
    let (version, plural) = (version_url(api_version), encode(plural(resource)));
    format!("{version}{}/{plural}", scope.unwrap_or_default())
}

/// Encodes one path segment or query value.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

/// The string at a JSON pointer, or an empty one.
pub(crate) fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The array at a JSON pointer, or an empty one.
pub(crate) fn items<'v>(value: &'v Value, pointer: &str) -> &'v [Value] {
    value
        .pointer(pointer)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

pub(crate) fn items_mut<'v>(
    value: &'v mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'v mut Value> + use<'v> {
    value
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

pub(crate) fn map_mut<'v>(value: &'v mut Value, pointer: &str) -> Option<&'v mut Map<String, Value>> {
    value.pointer_mut(pointer).and_then(Value::as_object_mut)
}

/// Removes keys from the map at a JSON pointer.
pub(crate) fn remove(value: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(map) = map_mut(value, pointer) {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// Sets a key in the map at a JSON pointer, if that map exists.
pub(crate) fn set(value: &mut Value, pointer: &str, key: &str, new: impl Into<Value>) {
    if let Some(map) = map_mut(value, pointer) {
        map.insert(key.into(), new.into());
    }
}

pub(crate) fn has_condition(object: &Value, name: &str) -> bool {
    let is_met = |condition: &Value| condition["type"] == name && condition["status"] == "True";
    items(object, "/status/conditions").iter().any(is_met)
}

/// Whether the object is a volume or claim whose deletion is postponed for as long as it is in use.
pub(crate) fn is_deletion_postponed(resource: &str, object: &Value) -> bool {
    matches!(resource, VOLUMES | CLAIMS) && is_terminating(object) && object["status"]["phase"] == "Bound"
}

pub(crate) fn is_terminating(object: &Value) -> bool {
    !text(object, "/metadata/deletionTimestamp").is_empty()
}
