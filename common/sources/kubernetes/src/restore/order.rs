//! The order in which resources are created.

use crate::object::{CLAIMS, DEFINITIONS, NAMESPACES, VOLUMES};

/// Stands for custom resources and all others that are not listed.
const OTHER: &str = "*";
/// The first resource in `ORDER` whose Kubernetes controllers can generate claims and Secrets.
const FIRST_WORKLOAD: &str = "pods";
/// The first resource in `ORDER` that can make the server refuse other objects.
const FIRST_RESTRICTION: &str = "resourcequotas";

/// The resources in the order of creation. Data precedes the workloads and operators that would otherwise generate it
/// again. Revisions, such as replica sets, precede the workloads that adopt them.
const ORDER: &[&str] = &[
    DEFINITIONS,
    NAMESPACES,
    "priorityclasses.scheduling.k8s.io",
    "runtimeclasses.node.k8s.io",
    "ingressclasses.networking.k8s.io",
    "csidrivers.storage.k8s.io",
    "storageclasses.storage.k8s.io",
    VOLUMES,
    CLAIMS,
    "serviceaccounts",
    "clusterroles.rbac.authorization.k8s.io",
    "roles.rbac.authorization.k8s.io",
    "clusterrolebindings.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
    "secrets",
    "configmaps",
    "limitranges",
    "networkpolicies.networking.k8s.io",
    "services",
    FIRST_WORKLOAD,
    "controllerrevisions.apps",
    "replicasets.apps",
    "replicationcontrollers",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "apiservices.apiregistration.k8s.io",
    OTHER,
    FIRST_RESTRICTION,
    "mutatingadmissionpolicies.admissionregistration.k8s.io",
    "validatingadmissionpolicies.admissionregistration.k8s.io",
    "mutatingadmissionpolicybindings.admissionregistration.k8s.io",
    "validatingadmissionpolicybindings.admissionregistration.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
];

pub(super) fn rank(resource: &str) -> usize {
    let position = |name: &str| ORDER.iter().position(|listed| *listed == name);
    position(resource).or_else(|| position(OTHER)).unwrap_or(0)
}

/// Whether the resource is restored, including all retries, before any workload.
pub(super) fn is_prerequisite(resource: &str) -> bool {
    rank(resource) < rank(FIRST_WORKLOAD)
}

/// Whether the resource is restored only after all other objects are complete.
pub(super) fn is_restriction(resource: &str) -> bool {
    rank(resource) >= rank(FIRST_RESTRICTION)
}
