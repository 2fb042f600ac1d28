//! Reconnects a claim to its volume. A volume that another claim uses is never taken over.

use crate::{
    Client,
    error::{Failure, Outcome},
    object::{self, Identity, VOLUMES, text},
};
use holdfast_core::Result;
use serde_json::{Value, json};
use std::collections::HashSet;

const UNBOUND: &str =
    "claims that request a new, empty volume because theirs is missing or belongs to another claim";

/// Prepares the creation of a claim, and returns a note. `restored` names the volumes that are part of the restore.
pub(super) fn prepare_claim(
    client: &Client,
    id: &Identity,
    claim: &mut Value,
    restored: &HashSet<String>,
) -> Outcome<Option<&'static str>> {
    let name = text(claim, "/spec/volumeName");
    if name.is_empty() {
        return Ok(None);
    }
    let url = Identity::cluster_scoped(VOLUMES, name).url();
    let volume = match client.find(&url)? {
        None if restored.contains(name) => return Err(Failure::refused("its volume could not be restored")),
        volume => volume.filter(|volume| is_available(volume, id) && has_class_of(volume, claim)),
    };
    let Some(volume) = volume else {
        object::remove(claim, "/spec", &["volumeName"]);
        return Ok(Some(UNBOUND));
    };
    if text(&volume, "/spec/claimRef/uid").is_empty() {
        return Ok(None);
    }
    // The volume was retained when the claim was deleted, and is still reserved for the old claim's UID. Clear that
    // UID, so that the new claim can bind.
    let patch = json!({
        "metadata": {"resourceVersion": volume["metadata"]["resourceVersion"]},
        "spec": {"claimRef": {"uid": null, "resourceVersion": null}},
    });
    client.write("PATCH", &url, &patch)?;
    Ok(Some("claims that were bound to their retained volume"))
}

/// The name of the claim's saved volume, if that has outlived the claim and [`prepare_claim`] would bind it again.
pub(super) fn find_retained(client: &Client, id: &Identity, claim: &Value) -> Result<Option<String>> {
    let name = text(claim, "/spec/volumeName");
    if name.is_empty() {
        return Ok(None);
    }
    let volume = match client.find(&Identity::cluster_scoped(VOLUMES, name).url()) {
        Ok(volume) => volume,
        Err(Failure::Refused(_)) => None,
        Err(Failure::Fatal(error)) => return Err(error),
    };
    let is_retained = |volume: &Value| {
        !text(volume, "/spec/claimRef/uid").is_empty()
            && is_available(volume, id)
            && has_class_of(volume, claim)
    };
    Ok(volume.filter(is_retained).map(|_| name.to_owned()))
}

/// Whether the claim can use the volume: it is unclaimed or reserved for this claim, and is not about to be erased or
/// deleted.
fn is_available(volume: &Value, claim: &Identity) -> bool {
    let reference = &volume["spec"]["claimRef"];
    let is_ours = reference["name"] == claim.name.as_str()
        && reference["namespace"].as_str() == claim.namespace.as_deref();
    let is_erased =
        !text(reference, "/uid").is_empty() && volume["spec"]["persistentVolumeReclaimPolicy"] != "Retain";
    (reference.is_null() || is_ours) && !is_erased && !object::is_terminating(volume)
}

/// A claim is never bound to a volume of another storage class.
fn has_class_of(volume: &Value, claim: &Value) -> bool {
    let wanted = claim["spec"]["storageClassName"].as_str();
    wanted.is_none_or(|class| class == text(volume, "/spec/storageClassName"))
}
