//! Finds the objects that an object refers to and needs. The API server accepts most objects even if their references
//! are missing.

use crate::object::{CLAIMS, Identity, items, text};
use serde_json::Value;

const SECRETS: &str = "secrets";
const CONFIG_MAPS: &str = "configmaps";
const ACCOUNTS: &str = "serviceaccounts";
const SERVICES: &str = "services";
const ROLES: &str = "roles.rbac.authorization.k8s.io";
/// The namespaced resources that [`of`] returns.
pub(crate) const NAMESPACED: [&str; 6] = [SECRETS, CONFIG_MAPS, ACCOUNTS, CLAIMS, SERVICES, ROLES];
const POD_TEMPLATES: [&str; 2] = ["/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// Maximum number of replicas of a `StatefulSet` whose claims are listed.
const REPLICAS_MAX: u64 = 100;

/// Pairs of a resource and a name.
type Names = Vec<(&'static str, String)>;

/// The objects that `object` refers to, except optional ones and those that every namespace has.
pub(crate) fn of(id: &Identity, object: &Value) -> Vec<Identity> {
    let is_valid = |(_, name): &(&str, String)| !matches!(name.as_str(), "" | "." | "..");
    let classes = cluster_scoped(id, object).into_iter().filter(is_valid);
    let mut found: Vec<_> = classes
        .map(|(resource, name)| Identity::cluster_scoped(resource, &name))
        .collect();
    if id.namespace.is_some() && !is_instance(id, object) {
        for (resource, name) in namespaced(id, object).into_iter().filter(is_valid) {
            if !matches!(
                (resource, name.as_str()),
                (ACCOUNTS, "default") | (CONFIG_MAPS, "kube-root-ca.crt")
            ) {
                found.push(Identity {
                    namespace: id.namespace.clone(),
                    ..Identity::cluster_scoped(resource, &name)
                });
            }
        }
    }
    found
}

/// Whether a Kubernetes controller created the object from a template. Old instances may refer to objects that were
/// deleted on purpose.
fn is_instance(id: &Identity, object: &Value) -> bool {
    let mut owners = items(object, "/metadata/ownerReferences").iter();
    matches!(id.resource.as_str(), "pods" | "replicasets.apps" | "jobs.batch")
        && owners.any(|owner| owner["controller"] == true)
}

fn cluster_scoped(id: &Identity, object: &Value) -> Names {
    const STORAGE: &str = "storageclasses.storage.k8s.io";
    let mut found = Names::new();
    let mut add =
        |resource, value: &Value, pointer: &str| found.push((resource, text(value, pointer).into()));
    let pods = POD_TEMPLATES.into_iter().chain(["/spec"]);
    for pod in pods.filter_map(|pointer| object.pointer(pointer)) {
        add("priorityclasses.scheduling.k8s.io", pod, "/priorityClassName");
        add("runtimeclasses.node.k8s.io", pod, "/runtimeClassName");
    }
    let claims = items(object, "/spec/volumeClaimTemplates").iter();
    for claim in claims.chain((id.resource == CLAIMS).then_some(object)) {
        add(STORAGE, claim, "/spec/storageClassName");
    }
    add(
        "ingressclasses.networking.k8s.io",
        object,
        "/spec/ingressClassName",
    );
    if object["roleRef"]["kind"] == "ClusterRole" {
        add("clusterroles.rbac.authorization.k8s.io", object, "/roleRef/name");
    }
    found
}

fn namespaced(id: &Identity, object: &Value) -> Names {
    let mut found = Names::new();
    let mut add = |resource, reference: &Value, key: &str| {
        if reference["optional"] != true {
            found.extend(reference[key].as_str().map(|name| (resource, name.into())));
        }
    };
    let pods = POD_TEMPLATES
        .into_iter()
        .chain((id.resource == "pods").then_some("/spec"));
    for pod in pods.filter_map(|pointer| object.pointer(pointer)) {
        add(ACCOUNTS, pod, "serviceAccountName");
        for secret in items(pod, "/imagePullSecrets") {
            add(SECRETS, secret, "name");
        }
        for volume in items(pod, "/volumes") {
            add(CLAIMS, &volume["persistentVolumeClaim"], "claimName");
            add(SECRETS, &volume["secret"], "secretName");
            add(CONFIG_MAPS, &volume["configMap"], "name");
            for source in items(volume, "/projected/sources") {
                add(SECRETS, &source["secret"], "name");
                add(CONFIG_MAPS, &source["configMap"], "name");
            }
        }
        for container in items(pod, "/containers")
            .iter()
            .chain(items(pod, "/initContainers"))
        {
            for source in items(container, "/envFrom") {
                add(SECRETS, &source["secretRef"], "name");
                add(CONFIG_MAPS, &source["configMapRef"], "name");
            }
            for variable in items(container, "/env") {
                add(SECRETS, &variable["valueFrom"]["secretKeyRef"], "name");
                add(CONFIG_MAPS, &variable["valueFrom"]["configMapKeyRef"], "name");
            }
        }
    }
    match id.resource.as_str() {
        ACCOUNTS => {
            for secret in items(object, "/imagePullSecrets") {
                add(SECRETS, secret, "name");
            }
        }
        "rolebindings.rbac.authorization.k8s.io" if object["roleRef"]["kind"] == "Role" => {
            add(ROLES, &object["roleRef"], "name");
        }
        "ingresses.networking.k8s.io" => {
            for tls in items(object, "/spec/tls") {
                add(SECRETS, tls, "secretName");
            }
            add(SERVICES, &object["spec"]["defaultBackend"]["service"], "name");
            for rule in items(object, "/spec/rules") {
                for path in items(rule, "/http/paths") {
                    add(SERVICES, &path["backend"]["service"], "name");
                }
            }
        }
        "statefulsets.apps" => {
            let first = object["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
            let replicas = object["spec"]["replicas"].as_u64().unwrap_or(1);
            for template in items(object, "/spec/volumeClaimTemplates") {
                let prefix = format!("{}-{}", text(template, "/metadata/name"), id.name);
                let ordinals = first..first.saturating_add(replicas.min(REPLICAS_MAX));
                found.extend(ordinals.map(|ordinal| (CLAIMS, format!("{prefix}-{ordinal}"))));
            }
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_workload_needs_the_required_references_of_its_pods() {
        let mut object = json!({
            "apiVersion": "apps/v1",
            "metadata": {"name": "db", "namespace": "n", "ownerReferences": [{"controller": true}]},
            "spec": {
                "replicas": 2,
                "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
                "template": {"spec": {
                    "priorityClassName": "high",
                    "serviceAccountName": "runner",
                    "volumes": [
                        {"persistentVolumeClaim": {"claimName": "uploads"}},
                        {"secret": {"secretName": "extra", "optional": true}},
                        {"projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
                    ],
                    "containers": [{"envFrom": [{"secretRef": {"name": "password"}}]}],
                    "initContainers": [{"env": [{"valueFrom": {"configMapKeyRef": {"name": "app"}}}]}],
                }},
            },
        });
        let needed = |resource, object: &Value| {
            let found = of(&Identity::of(resource, object).unwrap(), object);
            found
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            needed("statefulsets.apps", &object),
            "priorityclasses/high n/serviceaccounts/runner n/persistentvolumeclaims/uploads n/secrets/password \
             n/configmaps/app n/persistentvolumeclaims/data-db-0 n/persistentvolumeclaims/data-db-1"
        );
        object["spec"]["replicas"] = 0.into();
        assert_eq!(needed("replicasets.apps", &object), "priorityclasses/high");
    }
}
