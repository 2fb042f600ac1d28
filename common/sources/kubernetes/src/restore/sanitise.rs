//! Decides which Kubernetes objects are restored, and removes the fields that belong to their original cluster.
//!
//! A *saved* object comes from the snapshot, and a *live* object exists in the target cluster.

use crate::{
    backup::TRANSIENT,
    object::{self, CLAIMS, Identity, VOLUMES, has_condition, items, items_mut, remove, text},
};
use serde_json::Value;

/// Metadata fields that are valid only in the original cluster.
const SERVER_FIELDS: [&str; 9] = [
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "generation",
    "selfLink",
    "managedFields",
    "ownerReferences",
];
/// Annotations that record how a claim and its volume were bound.
const BINDING_ANNOTATIONS: [&str; 3] = [
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
];
/// Labels that contain the UID of the original Job.
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
/// The resources of snapshot contents. Like volumes, they refer to storage that the original cluster may still use.
pub(super) const SNAPSHOT_CONTENTS: [&str; 2] = [
    "volumesnapshotcontents.snapshot.storage.k8s.io",
    "volumegroupsnapshotcontents.groupsnapshot.storage.k8s.io",
];

/// The reason why a user's object is not restored, or `None` if it is restored.
pub(super) fn omission(id: &Identity, object: &Value) -> Option<&'static str> {
    if object::is_terminating(object) && !object::is_deletion_postponed(&id.resource, object) {
        return Some("omitted because they were being deleted");
    }
    let is_finished = match id.resource.as_str() {
        "jobs.batch" => has_condition(object, "Complete") || has_condition(object, "Failed"),
        "pods" => matches!(text(object, "/status/phase"), "Succeeded" | "Failed"),
        _ => false,
    };
    is_finished.then_some("omitted because they had finished")
}

pub(super) const ONE_OFF_POD: &str =
    "one-off Pods that are omitted, because they would run again (restore one with --resource pods/NAME)";

/// Whether the object is a Pod that would repeat work which it may have finished since the backup.
pub(super) fn is_one_off_pod(id: &Identity, object: &Value) -> bool {
    id.resource == "pods" && matches!(text(object, "/spec/restartPolicy"), "Never" | "OnFailure")
}

/// Whether every cluster creates the object automatically. There are hundreds, so a report only counts them.
///
/// `service` is the saved Service of an Endpoints object.
pub(super) fn is_generated(id: &Identity, object: &Value, service: Option<&Value>) -> bool {
    let (labels, annotations) = (&object["metadata"]["labels"], &object["metadata"]["annotations"]);
    let (namespace, name) = (id.namespace.as_deref().unwrap_or_default(), id.name.as_str());
    let is_api_server = (namespace, name) == ("default", "kubernetes");
    let by_resource = match id.resource.as_str() {
        "pods" => items(object, "/metadata/ownerReferences")
            .iter()
            .any(|owner| owner["controller"] == true),
        "configmaps" => matches!(
            (namespace, name),
            (_, "kube-root-ca.crt")
                | ("kube-system", "extension-apiserver-authentication")
                | (
                    "kube-system",
                    "kube-apiserver-legacy-service-account-token-tracking"
                )
        ),
        "services" => is_api_server,
        "endpoints" if is_api_server => true,
        // Kubernetes generates the endpoints of a Service with a selector. Its label and annotation remain when the
        // selector is removed, so they decide only if the Service was not saved.
        "endpoints" => match service {
            Some(service) => service["spec"]["selector"]
                .as_object()
                .is_some_and(|map| !map.is_empty()),
            None => {
                labels["endpoints.kubernetes.io/managed-by"] == "endpoint-controller"
                    || annotations["endpoints.kubernetes.io/last-change-trigger-time"].is_string()
            }
        },
        "endpointslices.discovery.k8s.io" => {
            let manager = labels["endpointslice.kubernetes.io/managed-by"].as_str();
            is_api_server || manager.is_some_and(|manager| manager.ends_with("-controller.k8s.io"))
        }
        "priorityclasses.scheduling.k8s.io" => name.starts_with("system-"),
        resource => TRANSIENT.contains(&resource),
    };
    by_resource
        || labels["kube-aggregator.kubernetes.io/automanaged"].is_string()
        || annotations["apf.kubernetes.io/autoupdate-spec"] == "true"
}

/// Whether the API server maintains this role or binding. A user's copy has the same label, but another name.
pub(super) fn is_built_in(id: &Identity, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let is_reserved = id.name.starts_with("system:")
        || matches!(
            (id.namespace.as_deref(), id.name.as_str()),
            (None, "cluster-admin" | "admin" | "edit" | "view")
                | (Some("kube-system"), "extension-apiserver-authentication-reader")
        );
    is_reserved
        && metadata["labels"]["kubernetes.io/bootstrapping"] == "rbac-defaults"
        && metadata["annotations"]["rbac.authorization.kubernetes.io/autoupdate"] != "false"
}

/// Whether the live role or binding has all saved subjects and rules. The rules of an aggregated role are ignored,
/// because they come from other roles.
pub(super) fn grants_all(live: &Value, saved: &Value) -> bool {
    let has_all = |list: &str| {
        items(saved, list)
            .iter()
            .all(|item| items(live, list).contains(item))
    };
    has_all("/subjects") && (saved["aggregationRule"].is_object() || has_all("/rules"))
}

/// Whether an older version of the object can damage the target. An old custom resource definition prunes newer fields
/// from all its objects, and kubeadm's settings contain the original cluster's address.
pub(super) fn is_protected(id: &Identity) -> bool {
    id.resource == object::DEFINITIONS
        || matches!(
            (id.resource.as_str(), id.namespace.as_deref(), id.name.as_str()),
            ("configmaps", Some("kube-public"), "cluster-info")
                | ("configmaps", Some("kube-system"), "kubeadm-config" | "kube-proxy")
        )
}

/// Prepares an object for creation. Returns a note if the user must know about a change.
pub(super) fn clean(resource: &str, object: &mut Value) -> Option<&'static str> {
    remove(object, "/metadata", &SERVER_FIELDS);
    if starts_when_created(resource, object) {
        object::set(object, "/spec", "suspend", true);
    }
    match resource {
        "services" if !matches!(text(object, "/spec/clusterIP"), "" | "None") => {
            remove(object, "/spec", &["clusterIP", "clusterIPs"]);
            return Some("Services with a new cluster IP");
        }
        "secrets" if is_token(object) => {
            remove(object, "", &["data"]);
            remove(
                object,
                "/metadata/annotations",
                &["kubernetes.io/service-account.uid"],
            );
            return Some(
                "service account tokens that were issued again, so their clients need the new value",
            );
        }
        "jobs.batch" if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            remove(object, "/metadata/labels", &JOB_LABELS);
            remove(object, "/spec/template/metadata/labels", &JOB_LABELS);
        }
        "pods" => remove(object, "/spec", &["nodeName", "priority", "ephemeralContainers"]),
        CLAIMS => remove(object, "/metadata/annotations", &BINDING_ANNOTATIONS),
        VOLUMES => {
            remove(object, "/metadata/annotations", &BINDING_ANNOTATIONS);
            remove(object, "/spec/claimRef", &["uid", "resourceVersion"]);
            // Never let the target erase the storage, because the original cluster may still use it.
            if matches!(
                text(object, "/spec/persistentVolumeReclaimPolicy"),
                "Delete" | "Recycle"
            ) {
                object::set(object, "/spec", "persistentVolumeReclaimPolicy", "Retain");
                return Some("volumes whose reclaim policy was changed to Retain");
            }
        }
        _ if SNAPSHOT_CONTENTS.contains(&resource) => {
            object::set(object, "/spec", "deletionPolicy", "Retain");
            // Refer to the existing storage snapshot. With a volume as its source, the object would request another
            // snapshot.
            if let Some(handle) = object["status"]["snapshotHandle"].as_str() {
                let source = serde_json::json!({"snapshotHandle": handle});
                object::set(object, "/spec", "source", source);
            }
        }
        _ => {}
    }
    None
}

/// Whether the object is a Job that would run from the beginning, although it may have finished since the backup.
pub(super) fn starts_when_created(resource: &str, object: &Value) -> bool {
    resource == "jobs.batch" && object["spec"]["suspend"] != true
}

fn is_token(secret: &Value) -> bool {
    secret["type"] == "kubernetes.io/service-account-token"
}

/// Whether an existing object may be updated. Storage bindings, running workloads and issued tokens never are.
pub(super) fn is_replaceable(resource: &str, object: &Value) -> bool {
    match resource {
        VOLUMES | CLAIMS | "pods" | "jobs.batch" => false,
        "secrets" => !is_token(object),
        _ => !SNAPSHOT_CONTENTS.contains(&resource),
    }
}

/// Removes the node ports that the server refused, so that it assigns others. Returns their numbers.
///
/// `fields` and `message` are the invalid fields and the text of the server's error.
pub(super) fn release_ports(service: &mut Value, fields: &[String], message: &str) -> Vec<Value> {
    let is_refused = |field: &str| fields.iter().any(|named| named == field);
    let mut released = Vec::new();
    for (index, port) in items_mut(service, "/spec/ports").enumerate() {
        if is_refused(&format!("spec.ports[{index}].nodePort")) {
            released.extend(port.as_object_mut().and_then(|port| port.remove("nodePort")));
        }
    }
    // TCP and UDP can share a number, and the server names only the first of them.
    for port in items_mut(service, "/spec/ports") {
        if released.contains(&port["nodePort"]) {
            remove(port, "", &["nodePort"]);
        }
    }
    released.dedup();
    // The server reports a taken health check port as an internal error, without a field.
    if is_refused("spec.healthCheckNodePort") || message.contains("HealthCheck NodePort") {
        released
            .extend(object::map_mut(service, "/spec").and_then(|spec| spec.remove("healthCheckNodePort")));
    }
    released
}

/// Adds the settings of a saved service account that the existing one lacks.
pub(super) fn merge_account(live: &Value, saved: &Value) -> Value {
    let mut merged = live.clone();
    for list in ["secrets", "imagePullSecrets"] {
        let pointer = format!("/{list}");
        let existing = items(live, &pointer);
        let added = items(saved, &pointer)
            .iter()
            .filter(|item| !existing.contains(item));
        let all: Vec<_> = existing.iter().chain(added).cloned().collect();
        if !all.is_empty() {
            object::set(&mut merged, "", list, all);
        }
    }
    for key in ["labels", "annotations"] {
        let maps = [saved, live]
            .into_iter()
            .filter_map(|account| account["metadata"][key].as_object());
        let all: serde_json::Map<_, _> = maps.flat_map(Clone::clone).collect();
        if !all.is_empty() {
            object::set(&mut merged, "/metadata", key, all);
        }
    }
    let automount = "automountServiceAccountToken";
    if let (None, Some(value)) = (live.get(automount), saved.get(automount)) {
        object::set(&mut merged, "", automount, value.clone());
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cleaned(resource: &str, mut object: Value) -> Value {
        clean(resource, &mut object);
        object
    }

    #[test]
    fn fields_of_the_original_cluster_are_removed() {
        let service = |ip| json!({"metadata": {"uid": "1"}, "spec": {"clusterIP": ip, "clusterIPs": [ip]}});
        assert_eq!(
            cleaned("services", service("10.0.0.1")),
            json!({"metadata": {}, "spec": {}})
        );
        assert_eq!(cleaned("services", service("None"))["spec"]["clusterIP"], "None");

        let job = |manual| json!({"spec": {"manualSelector": manual, "selector": {}}});
        assert!(cleaned("jobs.batch", job(false))["spec"]["selector"].is_null());
        assert!(cleaned("jobs.batch", job(true))["spec"]["selector"].is_object());

        let volume = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete", "claimRef": {"name": "a", "uid": "1"}}});
        assert_eq!(
            cleaned(VOLUMES, volume),
            json!({"spec": {"persistentVolumeReclaimPolicy": "Retain", "claimRef": {"name": "a"}}})
        );

        let secret = |kind| json!({"type": kind, "data": {"token": "YQ=="}});
        assert!(cleaned("secrets", secret("kubernetes.io/service-account-token"))["data"].is_null());
        assert_eq!(cleaned("secrets", secret("Opaque")), secret("Opaque"));
    }

    #[test]
    fn only_bound_storage_is_restored_while_it_is_being_deleted() {
        let id = Identity::cluster_scoped(VOLUMES, "disk");
        let volume = |phase: &str| json!({"metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}, "status": {"phase": phase}});
        assert!(omission(&id, &volume("Bound")).is_none());
        assert!(omission(&id, &volume("Released")).is_some());
        assert_eq!(cleaned(VOLUMES, volume("Bound"))["metadata"], json!({}));
    }

    #[test]
    fn only_refused_ports_are_released() {
        let mut service =
            json!({"spec": {"healthCheckNodePort": 3, "ports": [{"nodePort": 1}, {"nodePort": 2}]}});
        let fields = ["spec.ports[1].nodePort".to_owned()];
        assert_eq!(release_ports(&mut service, &fields, ""), [json!(2)]);
        assert!(release_ports(&mut service, &fields, "").is_empty());
        assert_eq!(service["spec"]["healthCheckNodePort"], 3);
    }

    #[test]
    fn a_port_that_protocols_share_is_released_for_all() {
        let mut service = json!({"spec": {"ports": [{"nodePort": 1}, {"nodePort": 2}, {"nodePort": 1}]}});
        let fields = ["spec.ports[0].nodePort".to_owned()];
        assert_eq!(release_ports(&mut service, &fields, ""), [json!(1)]);
        assert_eq!(service["spec"]["ports"], json!([{}, {"nodePort": 2}, {}]));
    }

    #[test]
    fn jobs_are_suspended_and_storage_snapshots_are_retained() {
        assert_eq!(
            cleaned("jobs.batch", json!({"spec": {}}))["spec"]["suspend"],
            true
        );
        let content = json!({
            "spec": {"deletionPolicy": "Delete", "source": {"volumeHandle": "disk"}},
            "status": {"snapshotHandle": "monday"},
        });
        assert_eq!(
            cleaned(SNAPSHOT_CONTENTS[0], content)["spec"],
            json!({"deletionPolicy": "Retain", "source": {"snapshotHandle": "monday"}})
        );
    }

    #[test]
    fn a_merge_keeps_the_settings_of_the_existing_account() {
        let live = json!({"metadata": {"labels": {"a": "live"}}, "imagePullSecrets": [{"name": "a"}]});
        let saved = json!({"metadata": {"labels": {"a": "saved", "b": "saved"}}, "imagePullSecrets": [{"name": "b"}]});
        let merged = merge_account(&live, &saved);
        assert_eq!(merged["metadata"]["labels"], json!({"a": "live", "b": "saved"}));
        assert_eq!(merged["imagePullSecrets"], json!([{"name": "a"}, {"name": "b"}]));
        assert_eq!(merge_account(&merged, &saved), merged);
    }
}
