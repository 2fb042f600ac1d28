//! Translates owner references to the UIDs in the target. Kubernetes' garbage collector deletes an object whose owner's
//! UID does not exist.

use crate::{
    Client,
    discovery::{Resource, resources_of},
    error::{Failure, Outcome},
    object::{self, Identity, items, text},
};
use serde_json::Value;
use std::collections::HashMap;

/// The resources that the target serves, by API version.
#[derive(Default)]
pub(super) struct ServedResources(HashMap<String, Vec<Resource>>);

impl ServedResources {
    pub(super) fn of(&mut self, client: &Client, api_version: &str) -> Outcome<&[Resource]> {
        if !self.0.contains_key(api_version) {
            let resources = match resources_of(client, api_version) {
                Err(Failure::Refused(refusal)) if refusal.code == 404 => Vec::new(),
                resources => resources?,
            };
            self.0.insert(api_version.into(), resources);
        }
        Ok(self.0.get(api_version).map_or(&[], Vec::as_slice))
    }
}

/// The objects of the restore, by their original UID. The value is their UID and name in the target, once they exist.
pub(super) struct Owners(HashMap<String, Option<(String, String)>>);

impl Owners {
    pub(super) fn new<'u>(uids: impl Iterator<Item = &'u str>) -> Self {
        Self(uids.map(|uid| (uid.into(), None)).collect())
    }

    pub(super) fn record(&mut self, original_uid: &str, live: &Value) {
        let current = (
            text(live, "/metadata/uid").into(),
            text(live, "/metadata/name").into(),
        );
        self.0.insert(original_uid.into(), Some(current));
    }

    /// Removes an omitted object, so that it is looked up by name like one that is not part of the restore.
    pub(super) fn forget(&mut self, original_uid: &str) {
        self.0.remove(original_uid);
    }

    /// The translated owner references of a saved object, limited to the owners that have already been restored.
    pub(super) fn restored_references(&self, saved: &Value) -> Vec<Value> {
        let references = items(saved, "/metadata/ownerReferences").iter();
        references
            .filter_map(|reference| self.translate(reference))
            .collect()
    }

    pub(super) fn translate(&self, reference: &Value) -> Option<Value> {
        let (uid, name) = self.0.get(text(reference, "/uid"))?.as_ref()?;
        let mut reference = reference.clone();
        object::set(&mut reference, "", "uid", uid.as_str());
        object::set(&mut reference, "", "name", name.as_str());
        Some(reference)
    }

    /// Translates a reference of the object `id`. An owner that is not part of the restore is looked up by name.
    pub(super) fn resolve(
        &self,
        client: &Client,
        served: &mut ServedResources,
        id: &Identity,
        reference: &Value,
    ) -> Outcome<Option<Value>> {
        if self.0.contains_key(text(reference, "/uid")) {
            let translated = self.translate(reference).map(Some);
            return translated
                .ok_or_else(|| Failure::refused("it exists, but its owner could not be restored"));
        }
        find(client, served, id, reference)
    }
}

/// Translates a reference of the object `id` if the target has an owner of that name.
pub(super) fn find(
    client: &Client,
    served: &mut ServedResources,
    id: &Identity,
    reference: &Value,
) -> Outcome<Option<Value>> {
    let api_version = text(reference, "/apiVersion");
    let resources = served.of(client, api_version)?;
    let Some(resource) = resources
        .iter()
        .find(|resource| reference["kind"] == resource.kind.as_str())
    else {
        return Ok(None);
    };
    let owner = Identity {
        resource: resource.name.clone(),
        api_version: api_version.into(),
        namespace: id.namespace.clone().filter(|_| resource.is_namespaced),
        name: text(reference, "/name").into(),
    };
    let live = client
        .find(&owner.url())?
        .filter(|live| !object::is_terminating(live));
    Ok(live.map(|live| {
        let mut reference = reference.clone();
        object::set(&mut reference, "", "uid", text(&live, "/metadata/uid"));
        reference
    }))
}

/// Adds owner references to `existing`. A reference is skipped if the object already has that owner, or if it would
/// give the object a second controlling owner.
pub(super) fn merge(existing: &[Value], added: Vec<Value>) -> Vec<Value> {
    let mut merged = existing.to_vec();
    for reference in added {
        let conflicts = |other: &Value| {
            other["uid"] == reference["uid"]
                || (other["controller"] == true && reference["controller"] == true)
        };
        if !merged.iter().any(conflicts) {
            merged.push(reference);
        }
    }
    merged
}
