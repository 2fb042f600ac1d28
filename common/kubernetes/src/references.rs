//! Finds the classes and cluster roles that an object needs. The server accepts most objects without them.

use crate::object::{CLAIMS, Identity, items, text};
use serde_json::Value;

/// The resource and the name of each cluster-scoped object that `object` refers to.
pub(super) fn of(id: &Identity, object: &Value) -> Vec<(&'static str, String)> {
    const STORAGE: &str = "storageclasses.storage.k8s.io";
    let mut found = Vec::new();
    for pod in [
        "/spec",
        "/spec/template/spec",
        "/spec/jobTemplate/spec/template/spec",
    ] {
        for (resource, field) in [
            ("priorityclasses.scheduling.k8s.io", "priorityClassName"),
            ("runtimeclasses.node.k8s.io", "runtimeClassName"),
        ] {
            found.push((resource, text(object, &format!("{pod}/{field}"))));
        }
    }
    let claims = items(object, "/spec/volumeClaimTemplates").iter();
    let claims = claims.chain((id.resource == CLAIMS).then_some(object));
    found.extend(claims.map(|claim| (STORAGE, text(claim, "/spec/storageClassName"))));
    found.push((
        "ingressclasses.networking.k8s.io",
        text(object, "/spec/ingressClassName"),
    ));
    if object["roleRef"]["kind"] == "ClusterRole" {
        found.push((
            "clusterroles.rbac.authorization.k8s.io",
            text(object, "/roleRef/name"),
        ));
    }
    found.retain(|(_, name)| !matches!(*name, "" | "." | ".."));
    found
        .into_iter()
        .map(|(resource, name)| (resource, name.to_owned()))
        .collect()
}
