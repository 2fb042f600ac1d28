//! Checks that new claims can get volumes, and keeps the deletion of a claim from erasing storage that is not its own.

use super::plan::Item;
use crate::{
    Client,
    object::{Identity, VOLUMES, text},
};
use holdfast_core::{Result, escape, fault};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const CLASSES: &str = "storageclasses.storage.k8s.io";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The storage that the target offers to new claims.
pub(super) struct Supply {
    /// Whether each class has a provisioner, by name.
    classes: BTreeMap<String, bool>,
    default_class: String,
    /// The number of unbound volumes of each class that no earlier claim needs.
    free: BTreeMap<String, usize>,
}

impl Supply {
    /// `restored` yields the saved object of an item. A drill leaves the free volumes to a real recovery.
    pub(super) fn read(
        client: &Client,
        items: &[Item],
        restored: &mut dyn FnMut(&Item) -> Result<Value>,
        is_drill: bool,
    ) -> Result<Self> {
        let mut supply = Self {
            classes: BTreeMap::new(),
            default_class: String::new(),
            free: BTreeMap::new(),
        };
        for item in items.iter().filter(|item| item.id.resource == CLASSES) {
            supply.add_class(&restored(item)?);
        }
        client.list(CLASSES, None, "", &mut |class| supply.add_class(&class))?;
        if !is_drill {
            client.list(VOLUMES, None, "", &mut |volume| {
                if volume["status"]["phase"] == "Available" {
                    *supply
                        .free
                        .entry(text(&volume, "/spec/storageClassName").into())
                        .or_default() += 1;
                }
            })?;
        }
        Ok(supply)
    }

    fn add_class(&mut self, class: &Value) {
        let name = text(class, "/metadata/name");
        self.classes
            .insert(name.into(), class["provisioner"] != NO_PROVISIONER);
        if class["metadata"]["annotations"][DEFAULT_CLASS] == "true" {
            self.default_class = name.into();
        }
    }

    /// Refuses a claim that would never get a volume.
    pub(super) fn reserve(&mut self, id: &Identity, claim: &Value) -> Result<()> {
        let class = claim["spec"]["storageClassName"]
            .as_str()
            .unwrap_or(&self.default_class);
        // Provisioners refuse a claim with a selector.
        if self.classes.get(class) == Some(&true) && !claim["spec"]["selector"].is_object() {
            return Ok(());
        }
        if let Some(count @ 1..) = self.free.get_mut(class) {
            *count -= 1;
            return Ok(());
        }
        let message = format!(
            "the target has no volume for {id} in storage class {class:?}; choose a class with a provisioner with \
             --map-storage-class {}=NEW or with `map_storage_classes` in agent.toml, or, except for a drill, create an \
             empty volume",
            escape(class)
        );
        Err(fault::conflict(message))
    }
}

/// The size in MiB that a claim needs for `bytes` of files, if its request is smaller than they are.
pub(super) fn needed_size(claim: &Value, bytes: u64) -> Option<u64> {
    let request = text(claim, "/spec/resources/requests/storage");
    let (number, unit) = request.split_at(request.find(char::is_alphabetic).unwrap_or(request.len()));
    let power = ["", "k", "m", "g", "t", "p"]
        .iter()
        .position(|prefix| unit.trim_end_matches('i').eq_ignore_ascii_case(prefix))?;
    let base: f64 = if unit.ends_with('i') { 1024.0 } else { 1000.0 };
    let requested = number.parse::<f64>().ok()? * base.powi(i32::try_from(power).ok()?);
    // A quarter more leaves space for the file system's own data.
    (bytes as f64 > requested).then(|| (bytes + bytes / 4).div_ceil(1 << 20))
}

/// Makes a claim's volume outlive it. Some provisioners derive a volume's directory from the claim's name alone, so a new
/// volume that is not known to have been empty may be the original's storage.
pub(super) fn retain_volume(client: &Client, claim: &Value) -> Result<()> {
    let volume = Identity::cluster_scoped(VOLUMES, text(claim, "/spec/volumeName"));
    if volume.name.is_empty() {
        return Ok(());
    }
    let patched = client.write(
        "PATCH",
        &volume.url(),
        &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}),
    );
    patched
        .map(drop)
        .map_err(|failure| failure.into_error(&format!("retain {volume}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_claim_that_is_smaller_than_its_files_needs_more_space() {
        let needed = |request: &str| {
            needed_size(
                &json!({"spec": {"resources": {"requests": {"storage": request}}}}),
                8 << 20,
            )
        };
        for request in ["5Mi", "8M", "8000k", "1000000"] {
            assert_eq!(needed(request), Some(10), "{request}");
        }
        for request in ["8Mi", "0.5Gi", "1Ei", "1e9", ""] {
            assert_eq!(needed(request), None, "{request}");
        }
    }
}
