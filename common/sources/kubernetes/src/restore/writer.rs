//! Writes one object: first its content, and later its owners, status and field managers.
//!
//! `saved` is the object in the snapshot, and `live` is the object of the same name in the target cluster.

use super::{
    caveats, contents,
    files::Files,
    helm,
    options::{Existing, Options},
    owners::{self, Owners, ServedResources},
    plan::Item,
    report::Notes,
    sanitise, volumes,
};
use crate::{
    Client,
    error::{Failure, Outcome},
    object::{self, CLAIMS, Identity, items, items_mut},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashSet};

/// The field manager of a restore's writes. `complete` removes it, so an object that still has it comes from an
/// interrupted restore.
pub(super) const MANAGER: &str = "holdfast-restore";
const CLAIM_TEMPLATES: &str = "/spec/volumeClaimTemplates";

/// How a restore treats one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Replace,
    /// Adds settings to the service account that the cluster creates in each namespace.
    Merge,
    /// Completes an object that an earlier restore created.
    Resume,
    Keep,
    /// Leaves the object to the target's API server or controllers.
    Omit,
}

pub(super) struct Writer<'w> {
    pub client: &'w Client,
    pub files: &'w mut dyn Files,
    pub options: &'w Options,
    pub owners: Owners,
    pub served: ServedResources,
    /// The volumes that are part of the restore.
    pub volumes: HashSet<String>,
    /// The sizes in MiB of the claims that are enlarged.
    pub new_sizes: BTreeMap<Identity, u64>,
    pub notes: Notes,
}

impl Writer<'_> {
    /// Returns the action, the saved object and the existing object, which is null if the action needs none.
    ///
    /// Existence is checked first, because creating an existing Service is refused as invalid, not as a conflict.
    pub(super) fn inspect(&mut self, item: &Item) -> Outcome<(Action, Value, Value)> {
        let (id, options) = (&item.id, self.options);
        let saved = item.load(self.files, options)?;
        let live = self.client.find(&id.url())?;
        if item.is_built_in {
            if !live.is_some_and(|live| sanitise::grants_all(&live, &saved)) {
                self.notes.add(
                    "built-in roles and bindings whose saved rules or subjects the target lacks \
                     (restore one with --resource RESOURCE/NAME --existing replace)",
                    id,
                );
            }
            return Ok((Action::Omit, saved, Value::Null));
        }
        let Some(live) = live else {
            let action = if self.is_outdated(id, &saved)? {
                Action::Omit
            } else {
                Action::Create
            };
            return Ok((action, saved, Value::Null));
        };
        if object::is_terminating(&live) {
            return Err(Failure::refused("it is being deleted in the target"));
        }
        let replaces = options.existing == Existing::Replace;
        let differs = saved["spec"] != live["spec"] || saved["data"] != live["data"];
        if replaces && item.is_shared && sanitise::is_protected(id) && differs {
            self.notes.add(
                "kept although they differ, because replacing them affects the whole cluster \
                 (to replace one, use --resource RESOURCE/NAME without --namespace)",
                id,
            );
        }
        let action = if replaces
            && !item.is_shared
            && sanitise::is_replaceable(&id.resource, &saved)
            && !self.is_outdated(id, &saved)?
        {
            Action::Replace
        } else if is_default_account(id) && sanitise::merge_account(&live, &saved) != live {
            Action::Merge
        } else if is_unfinished(&live) {
            Action::Resume
        } else {
            Action::Keep
        };
        Ok((action, saved, live))
    }

    /// Whether the target has superseded the object: it has a later Helm revision, or it already has the owner that
    /// manages this replica set or Job. If so, a note is added.
    fn is_outdated(&mut self, id: &Identity, saved: &Value) -> Outcome<bool> {
        if helm::is_superseded(self.client, id, saved)? {
            self.notes.add(
                "Helm revisions that a later one supersedes in the target \
                 (run `helm rollback`, or the next upgrade uses the later values)",
                id,
            );
            return Ok(true);
        }
        let is_controller = |owner: &&Value| {
            owner["controller"] == true
                && (id.resource == "replicasets.apps"
                    || (id.resource == "jobs.batch" && owner["kind"] == "CronJob"))
        };
        if let Some(controller) = items(saved, "/metadata/ownerReferences")
            .iter()
            .find(is_controller)
            && !self.options.selects_by_name(id)
            && owners::find(self.client, &mut self.served, id, controller)?.is_some()
        {
            self.notes
                .add("left to their controller, which exists in the target", id);
            return Ok(true);
        }
        Ok(false)
    }

    /// Writes the content of an object, and records its UID in the target for the objects that it owns.
    pub(super) fn write(&mut self, item: &Item) -> Outcome<Action> {
        let id = &item.id;
        let (action, mut saved, live) = self.inspect(item)?;
        if item.contents.is_some() {
            contents::request_new_volume(&mut saved, self.new_sizes.get(id).copied());
        }
        let stored = match action {
            Action::Create => self.create(id, saved)?,
            Action::Replace => self.replace(id, saved, &live)?,
            Action::Merge => self.send("PUT", &id.url(), id, sanitise::merge_account(&live, &saved))?,
            Action::Resume | Action::Keep => live,
            Action::Omit => {
                self.owners.forget(&item.uid);
                return Ok(action);
            }
        };
        self.owners.record(&item.uid, &stored);
        Ok(action)
    }

    fn create(&mut self, id: &Identity, mut object: Value) -> Outcome<Value> {
        let references = self.owners.restored_references(&object);
        let was_terminating = object::is_terminating(&object);
        let lacks_owner =
            id.resource == "statefulsets.apps" && self.translate_claim_owners(id, &mut object)?;
        let caveats = caveats::of(&id.resource, &object);
        let mut note = sanitise::clean(&id.resource, &mut object);
        if !references.is_empty() {
            object::set(&mut object, "/metadata", "ownerReferences", references);
        }
        if id.resource == CLAIMS {
            note = volumes::prepare_claim(self.client, id, &mut object, &self.volumes)?;
        }
        let stored = self.send("POST", &id.collection_url(), id, object)?;
        for note in note.into_iter().chain(caveats) {
            self.notes.add(note, id);
        }
        if was_terminating {
            self.notes.add(
                "restored although they were being deleted, because they were still bound",
                id,
            );
        }
        if lacks_owner {
            self.notes.add(
                "restored without the owner in their claim templates, which did not exist yet",
                id,
            );
        }
        Ok(stored)
    }

    /// Translates the owner references in claim templates, and returns whether an owner was dropped. The cluster
    /// deletes a claim whose owner's UID does not exist, and a template cannot be changed later.
    fn translate_claim_owners(&mut self, id: &Identity, object: &mut Value) -> Outcome<bool> {
        let mut lacks_owner = false;
        for template in items_mut(object, CLAIM_TEMPLATES) {
            let Some(Value::Array(references)) = template.pointer_mut("/metadata/ownerReferences") else {
                continue;
            };
            for reference in std::mem::take(references) {
                let translated = match self.owners.translate(&reference) {
                    None => owners::find(self.client, &mut self.served, id, &reference)?,
                    known => known,
                };
                lacks_owner |= translated.is_none();
                references.extend(translated);
            }
        }
        Ok(lacks_owner)
    }

    /// Updates an existing object in place. That keeps its UID, so its dependents survive.
    fn replace(&mut self, id: &Identity, mut object: Value, live: &Value) -> Outcome<Value> {
        sanitise::clean(&id.resource, &mut object);
        for key in ["uid", "resourceVersion", "ownerReferences", "finalizers"] {
            if let Some(value) = live["metadata"].get(key) {
                object::set(&mut object, "/metadata", key, value.clone());
            }
        }
        if id.resource == "statefulsets.apps" {
            for (template, live) in items_mut(&mut object, CLAIM_TEMPLATES).zip(items(live, CLAIM_TEMPLATES))
            {
                let references = items(live, "/metadata/ownerReferences").to_vec();
                object::set(template, "/metadata", "ownerReferences", references);
            }
        }
        self.send("PUT", &id.url(), id, object)
    }

    /// Sends an object, and retries with adjustments if it is refused. Each retry removes a port or disables strict
    /// validation, so the loop terminates.
    fn send(&mut self, method: &str, url: &str, id: &Identity, mut object: Value) -> Outcome<Value> {
        let (mut validation, mut released_ports) = ("Strict", Vec::new());
        let stored = loop {
            let url = format!("{url}?fieldManager={MANAGER}&fieldValidation={validation}");
            let refusal = match self.client.write(method, &url, &object) {
                Err(Failure::Refused(refusal)) => refusal,
                stored => break stored?,
            };
            let released_before = released_ports.len();
            if id.resource == "services" {
                released_ports.extend(sanitise::release_ports(
                    &mut object,
                    &refusal.fields,
                    &refusal.message,
                ));
            }
            if validation == "Strict" && refusal.message.contains("strict decoding error") {
                validation = "Ignore";
            } else if released_ports.len() == released_before {
                return Err(Failure::Refused(refusal));
            }
        };
        if validation != "Strict" {
            self.notes
                .add("restored without fields that the target does not know", id);
        }
        for port in released_ports.iter().filter_map(Value::as_u64) {
            self.notes.add(
                "node ports that were unavailable and were reassigned",
                format!("{port} of {id}"),
            );
        }
        Ok(stored)
    }

    /// Sets the owners, status and field managers, which creation cannot set. An object that has vanished is ignored
    /// here, and reported when the restore reads all objects back.
    pub(super) fn complete(&mut self, item: &Item) -> Outcome<()> {
        let saved = item.load(self.files, self.options)?;
        match self.patch_metadata(&item.id, &saved) {
            Err(Failure::Refused(refusal)) if refusal.code == 404 => Ok(()),
            outcome => outcome,
        }
    }

    fn patch_metadata(&mut self, id: &Identity, saved: &Value) -> Outcome<()> {
        let (client, url) = (self.client, id.url());
        let send_patch = |subresource: &str, patch: Value| {
            client
                .write(
                    "PATCH",
                    &format!("{url}{subresource}?fieldManager={MANAGER}"),
                    &patch,
                )
                .map(drop)
        };
        let mut references = Vec::new();
        let saved_references = items(saved, "/metadata/ownerReferences");
        for reference in saved_references {
            references.extend(self.owners.resolve(client, &mut self.served, id, reference)?);
        }
        let lacks_owner = references.len() < saved_references.len();
        if !references.is_empty() {
            let live = client.get(&url)?;
            let existing = items(&live, "/metadata/ownerReferences");
            let merged = owners::merge(existing, references);
            if merged != existing {
                let version = &live["metadata"]["resourceVersion"];
                send_patch(
                    "",
                    json!({"metadata": {"resourceVersion": version, "ownerReferences": merged}}),
                )?;
            }
        }
        if self.options.status && saved["status"].is_object() && self.is_custom(id)? {
            match send_patch("/status", json!({"status": saved["status"]})) {
                // Without this subresource, the status was written with the object.
                Err(Failure::Refused(refusal)) if refusal.code == 404 => {}
                outcome => outcome?,
            }
        }
        // Restore the saved field managers. Otherwise the next server-side apply, such as `helm upgrade`, conflicts
        // with `MANAGER`.
        let managers = items(saved, "/metadata/managedFields")
            .iter()
            .filter(|entry| entry["manager"] != MANAGER);
        let mut managers: Vec<_> = managers.cloned().collect();
        if managers.is_empty() {
            // A list with one empty entry clears the managers. An empty list would be ignored.
            managers.push(json!({}));
        }
        send_patch("", json!({"metadata": {"managedFields": managers}}))?;
        if lacks_owner {
            self.notes
                .add("restored without an owner that does not exist in the target", id);
        }
        Ok(())
    }

    /// Whether the target has a custom resource definition for the object's resource.
    fn is_custom(&self, id: &Identity) -> Outcome<bool> {
        let definition = Identity::cluster_scoped(object::DEFINITIONS, &id.resource);
        Ok(id.resource.matches('.').count() > 1 && self.client.find(&definition.url())?.is_some())
    }
}

pub(super) fn is_default_account(id: &Identity) -> bool {
    id.resource == "serviceaccounts" && id.name == "default"
}

/// Whether a restore has written the object, and has not completed it.
pub(super) fn is_unfinished(live: &Value) -> bool {
    items(live, "/metadata/managedFields")
        .iter()
        .any(|entry| entry["manager"] == MANAGER)
}
