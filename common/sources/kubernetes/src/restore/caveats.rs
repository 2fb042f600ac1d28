//! Recognises objects that the target accepts, but that will behave differently than in the original cluster.

use super::sanitise::{SNAPSHOT_CONTENTS, starts_when_created};
use crate::object::{VOLUMES, items, text};
use serde_json::Value;

/// The resources that can change Pods at their creation.
pub(super) const MUTATORS: [&str; 2] = [
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "mutatingadmissionpolicies.admissionregistration.k8s.io",
];
pub(super) const LATE_MUTATOR: &str = "mutating webhooks and policies that are restored after the workloads, so Pods \
    can lack injected sidecars or settings (once their backends run, use `kubectl rollout restart`)";
pub(super) const MISSING_MUTATOR: &str = "mutating webhooks and policies of the snapshot that the target lacks, so Pods \
    can lack injected sidecars or settings (install them, then use `kubectl rollout restart`)";

/// The notes about a saved object that the restore creates.
pub(super) fn of(resource: &str, saved: &Value) -> Vec<&'static str> {
    let spec = &saved["spec"];
    let deletes = spec["deletionPolicy"] == "Delete";
    let is_content = SNAPSHOT_CONTENTS.contains(&resource);
    let all = [
        (
            resource == VOLUMES
                && matches!(text(spec, "/persistentVolumeReclaimPolicy"), "Delete" | "Recycle"),
            "volumes whose storage was erased if their claim or namespace was deleted (in that case, delete the \
             restored claim and volume, and restore with --exclude-resource persistentvolumes)",
        ),
        (
            resource == VOLUMES && (spec["local"].is_object() || spec["hostPath"].is_object()),
            "volumes whose data exists only on the original node",
        ),
        (
            starts_when_created(resource, saved),
            "unfinished Jobs that are restored suspended, because they may have run since the backup (to run one \
             from the beginning, set its spec.suspend to false)",
        ),
        (
            resource == "cronjobs.batch" && spec["suspend"] != true,
            "CronJobs that run on their schedule",
        ),
        (
            resource == "cronjobs.batch" && spec["suspend"] == true,
            "CronJobs that are suspended (to run one, set its spec.suspend to false)",
        ),
        (
            resource == "services" && spec["type"] == "LoadBalancer",
            "load balancers that may receive a new external address (check DNS records and firewalls)",
        ),
        (
            is_content && deletes,
            "snapshot contents whose deletion policy becomes Retain (the storage snapshot was erased if the \
             original was deleted)",
        ),
        (
            !is_content && deletes,
            "objects with deletionPolicy Delete, whose deletion can erase a resource that the original still uses",
        ),
        (
            resource == "volumesnapshots.snapshot.storage.k8s.io"
                && spec["source"]["persistentVolumeClaimName"].is_string(),
            "volume snapshots that are taken again from their claim, so they do not contain the original data",
        ),
    ];
    all.into_iter()
        .filter_map(|(applies, note)| applies.then_some(note))
        .collect()
}

/// Whether the cluster creates Pods for objects of this resource.
pub(super) fn is_workload(resource: &str) -> bool {
    matches!(
        resource,
        "deployments.apps"
            | "statefulsets.apps"
            | "daemonsets.apps"
            | "replicasets.apps"
            | "replicationcontrollers"
    )
}

/// Whether one of [`MUTATORS`] has a rule for Pods.
pub(super) fn mutates_pods(mutator: &Value) -> bool {
    let has = |rule: &Value, list: &str, wanted: &str| {
        let mut values = items(rule, list).iter();
        values.any(|value| value == wanted || value == "*" || value == "*/*")
    };
    let webhooks = items(mutator, "/webhooks").iter();
    webhooks
        .flat_map(|webhook| items(webhook, "/rules"))
        .chain(items(mutator, "/spec/matchConstraints/resourceRules"))
        .any(|rule| {
            has(rule, "/apiGroups", "")
                && has(rule, "/resources", "pods")
                && has(rule, "/operations", "CREATE")
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_objects_that_behave_differently_get_a_note() {
        let policy = "persistentVolumeReclaimPolicy";
        for (resource, key, with_note, without_note, expected) in [
            (VOLUMES, policy, json!("Delete"), json!("Retain"), "erased"),
            (VOLUMES, "local", json!({}), Value::Null, "original node"),
            ("jobs.batch", "suspend", json!(false), json!(true), "suspended"),
            (
                "services",
                "type",
                json!("LoadBalancer"),
                json!("NodePort"),
                "address",
            ),
            (
                SNAPSHOT_CONTENTS[0],
                "deletionPolicy",
                json!("Delete"),
                json!("Retain"),
                "becomes Retain",
            ),
            (
                "buckets.example.com",
                "deletionPolicy",
                json!("Delete"),
                json!("Orphan"),
                "can erase",
            ),
        ] {
            let notes = of(resource, &json!({"spec": {key: with_note}}));
            assert!(notes.len() == 1 && notes[0].contains(expected), "{notes:?}");
            assert!(
                of(resource, &json!({"spec": {key: without_note}})).is_empty(),
                "{resource}"
            );
        }
    }

    #[test]
    fn rules_for_pods_are_recognised() {
        for (resource, expected) in [
            ("pods", true),
            ("*", true),
            ("pods/exec", false),
            ("secrets", false),
        ] {
            let rules = json!([{"apiGroups": [""], "operations": ["*"], "resources": [resource]}]);
            let policy = json!({"spec": {"matchConstraints": {"resourceRules": rules}}});
            assert_eq!(mutates_pods(&json!({"webhooks": [{"rules": rules}]})), expected);
            assert_eq!(mutates_pods(&policy), expected);
        }
    }
}
