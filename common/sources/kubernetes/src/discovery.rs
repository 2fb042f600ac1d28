//! Finds the resources that a cluster serves.
//!
//! Each API version is requested separately, because aggregated discovery answers from a cache if an API is down.

use crate::{
    Client,
    error::{Failure, Outcome},
    object::{items, text, version_url},
};
use holdfast_core::Result;
use std::collections::BTreeMap;

pub(crate) struct Resource {
    /// `PLURAL.GROUP`, or `PLURAL` in the core group.
    pub name: String,
    pub api_version: String,
    pub kind: String,
    pub is_namespaced: bool,
    /// Whether its objects can be read, listed and created. A resource without `get` stores no objects.
    pub is_restorable: bool,
}

#[derive(Default)]
pub(crate) struct Discovery {
    /// Each restorable resource, in the most preferred version that serves it.
    pub resources: BTreeMap<String, Resource>,
    /// The groups with a version that did not answer, and the reason.
    pub unavailable: BTreeMap<String, String>,
}

pub(crate) fn discover(client: &Client) -> Result<Discovery> {
    let failed = |failure: Failure| failure.into_error("discover the cluster's APIs");
    let mut discovery = Discovery::default();
    discovery.add(resources_of(client, "v1").map_err(failed)?);
    let groups = client.get("/apis").map_err(failed)?;
    if !groups["groups"].is_array() {
        return Err(failed(Failure::refused(
            "the response is not a list of API groups",
        )));
    }
    for group in items(&groups, "/groups") {
        let preferred = text(group, "/preferredVersion/groupVersion");
        let mut versions: Vec<_> = items(group, "/versions")
            .iter()
            .map(|version| text(version, "/groupVersion"))
            .collect();
        versions.sort_by_key(|version| *version != preferred);
        for version in versions {
            match resources_of(client, version) {
                Ok(resources) => discovery.add(resources),
                Err(Failure::Refused(refusal)) => {
                    discovery
                        .unavailable
                        .insert(text(group, "/name").into(), refusal.summary);
                }
                Err(Failure::Fatal(error)) => return Err(error),
            }
        }
    }
    Ok(discovery)
}

impl Discovery {
    fn add(&mut self, resources: Vec<Resource>) {
        for resource in resources.into_iter().filter(|resource| resource.is_restorable) {
            self.resources.entry(resource.name.clone()).or_insert(resource);
        }
    }
}

/// The resources of one API version, without subresources.
pub(crate) fn resources_of(client: &Client, api_version: &str) -> Outcome<Vec<Resource>> {
    let list = client.get(&version_url(api_version))?;
    if list.get("resources").is_none() {
        return Err(Failure::refused("the response is not a list of resources"));
    }
    let suffix = api_version
        .split_once('/')
        .map_or_else(String::new, |(group, _)| format!(".{group}"));
    let resources = items(&list, "/resources")
        .iter()
        .filter(|resource| !text(resource, "/name").contains('/'));
    let resources = resources.map(|resource| Resource {
        name: format!("{}{suffix}", text(resource, "/name")),
        api_version: api_version.into(),
        kind: text(resource, "/kind").into(),
        is_namespaced: resource["namespaced"] == true,
        is_restorable: ["get", "list", "create"]
            .iter()
            .all(|verb| items(resource, "/verbs").iter().any(|served| served == verb)),
    });
    Ok(resources.collect())
}
