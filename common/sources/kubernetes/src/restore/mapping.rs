//! Renames namespaces, storage classes and nodes in the fields that Kubernetes and Helm define. Other text is not changed.

use crate::object::{CLAIMS, VOLUMES, items_mut, remove};
use serde_json::Value;
use std::collections::BTreeMap;

/// New names by old name.
pub(super) type Mapping = BTreeMap<String, String>;

/// Renames the storage class of a claim, of a volume, or of the claim templates of a StatefulSet.
pub(super) fn apply_to_classes(mapping: &Mapping, resource: &str, object: &mut Value) {
    let rename = |object: &mut Value| {
        for pointer in [
            "/spec/storageClassName",
            "/metadata/annotations/volume.beta.kubernetes.io~1storage-class",
        ] {
            if let Some(Value::String(name)) = object.pointer_mut(pointer)
                && let Some(new) = mapping.get(name.as_str())
            {
                name.clone_from(new);
                // These belong to the volumes of the old class.
                remove(object, "/spec", &["selector", "volumeAttributesClassName"]);
            }
        }
    };
    match resource {
        CLAIMS | VOLUMES => rename(object),
        "statefulsets.apps" => items_mut(object, "/spec/volumeClaimTemplates").for_each(rename),
        _ => {}
    }
}

/// Renames the node that the `nodeSelector` of a Pod or of a workload names.
pub(super) fn apply_to_nodes(mapping: &Mapping, object: &mut Value) {
    for pod in [
        "/spec",
        "/spec/template/spec",
        "/spec/jobTemplate/spec/template/spec",
    ] {
        if let Some(Value::String(name)) =
            object.pointer_mut(&format!("{pod}/nodeSelector/kubernetes.io~1hostname"))
            && let Some(new) = mapping.get(name.as_str())
        {
            name.clone_from(new);
        }
    }
}

/// Renames the namespaces that `object` belongs to or refers to.
pub(super) fn apply(mapping: &Mapping, object: &mut Value) {
    let rename = |value: &mut Value, pointer: &str| {
        if let Some(Value::String(name)) = value.pointer_mut(pointer)
            && let Some(new) = mapping.get(name.as_str())
        {
            name.clone_from(new);
        }
    };
    rename(object, "/metadata/namespace");
    rename(object, "/metadata/annotations/meta.helm.sh~1release-namespace");
    let field = |key: &str| object[key].as_str().unwrap_or_default().to_owned();
    let (api_version, kind) = (field("apiVersion"), field("kind"));
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    match (group, kind.as_str()) {
        ("", "Namespace") => {
            rename(object, "/metadata/name");
            rename(object, "/metadata/labels/kubernetes.io~1metadata.name");
        }
        ("", "PersistentVolume") => rename(object, "/spec/claimRef/namespace"),
        ("snapshot.storage.k8s.io", _) => rename(object, "/spec/volumeSnapshotRef/namespace"),
        ("apiregistration.k8s.io", _) => rename(object, "/spec/service/namespace"),
        ("apiextensions.k8s.io", _) => {
            rename(object, "/spec/conversion/webhook/clientConfig/service/namespace")
        }
        ("admissionregistration.k8s.io", _) => {
            for webhook in items_mut(object, "/webhooks") {
                rename(webhook, "/clientConfig/service/namespace");
            }
        }
        ("rbac.authorization.k8s.io", _) => {
            for subject in items_mut(object, "/subjects") {
                rename(subject, "/namespace");
                if let Some(Value::String(name)) = subject.get_mut("name") {
                    rename_account(mapping, name);
                }
            }
        }
        _ => {}
    }
}

/// Renames the namespace in the user name `system:serviceaccount:NAMESPACE:NAME` or the group name
/// `system:serviceaccounts:NAMESPACE`.
fn rename_account(mapping: &Mapping, name: &mut String) {
    let mut parts: Vec<_> = name.split(':').collect();
    if let ["system", "serviceaccount" | "serviceaccounts", namespace, ..] = parts[..]
        && let Some(new) = mapping.get(namespace)
    {
        parts[2] = new;
        *name = parts.join(":");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn references_are_renamed_once_and_data_is_unchanged() {
        let binding = |own_namespace: &str, other_namespace: &str| {
            json!({
                "apiVersion": "rbac.authorization.k8s.io/v1",
                "kind": "RoleBinding",
                "metadata": {"name": "a", "namespace": own_namespace, "labels": {"team": "a"}},
                "subjects": [
                    {"name": "a", "namespace": other_namespace},
                    {"name": "a", "namespace": "other"},
                    {"name": format!("system:serviceaccount:{own_namespace}:a")},
                    {"name": format!("system:serviceaccounts:{other_namespace}")},
                ],
            })
        };
        let mut object = binding("a", "b");
        apply(
            &[("a".into(), "b".into()), ("b".into(), "a".into())].into(),
            &mut object,
        );
        assert_eq!(object, binding("b", "a"));
    }
}
