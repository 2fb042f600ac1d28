//! Confines the restore of a drill to namespaces of its own, and deletes them afterwards.
//!
//! A copy of an application could send mail, take over a host name or write to production's storage. A drill therefore
//! restores only the objects that do nothing by themselves, and workloads with no replicas.

use super::{
    contents::is_unchecked,
    files::{Files, read_object},
    options::{Existing, Options},
    storage::retain_volume,
};
use crate::{
    Client,
    error::Failure,
    layout,
    object::{self, CLAIMS, Identity, NAMESPACES, encode, items_mut, map_mut, remove, text},
};
use holdfast_core::{ErrorKind, Result, fault};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

pub(super) const OMITTED: &str = "omitted by the drill, and so not tested";
pub(super) const NOT_STARTED: &str =
    "the workloads have no replicas in a drill, so starting them was not tested";

/// The label of a drill's namespaces. Its value identifies the drill.
const LABEL: &str = "holdfast/drill";
const SECURITY_LABEL: &str = "pod-security.kubernetes.io/enforce";
const PREFIX: &str = "drill-";
const WORKLOADS: [&str; 2] = ["deployments.apps", "statefulsets.apps"];
const PASSIVE: [&str; 5] = [CLAIMS, "serviceaccounts", "secrets", "configmaps", "services"];
/// The fields with which a Service is reachable from outside the cluster.
const EXTERNAL_FIELDS: [&str; 8] = [
    "externalIPs",
    "externalTrafficPolicy",
    "healthCheckNodePort",
    "allocateLoadBalancerNodePorts",
    "loadBalancerClass",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
    "type",
];
/// The fields with which a claim asks for existing data.
const VOLUME_SOURCES: [&str; 4] = ["volumeName", "selector", "dataSource", "dataSourceRef"];
/// The types of a Pod's volumes that refer to nothing outside its namespace.
const LOCAL_VOLUMES: [&str; 6] = [
    "persistentVolumeClaim",
    "configMap",
    "secret",
    "emptyDir",
    "projected",
    "downwardAPI",
];
const NAME_LEN_MAX: usize = 63;
const HASH_LEN: usize = 8;
const DELETE_TIMEOUT: Duration = Duration::from_secs(240);
const DELETE_INTERVAL: Duration = Duration::from_secs(1);

/// The drill of one recovery plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drill {
    plan: String,
    label: String,
}

impl Drill {
    /// `owner` identifies the Holdfast cluster, so that another one never deletes this drill's namespaces.
    pub fn new(owner: &str, plan: &str) -> Self {
        Self {
            plan: plan.into(),
            label: blake3::hash(format!("{owner}/{plan}").as_bytes()).to_hex()[..32].into(),
        }
    }

    /// `drill-PLAN-NAMESPACE`. A name that is too long or not valid is changed, and ends in a hash.
    fn namespace(&self, original: &str) -> String {
        let name = format!("{PREFIX}{}-{original}", self.plan);
        let valid = name.replace(|c: char| !c.is_ascii_lowercase() && !c.is_ascii_digit(), "-");
        if valid == name && name.len() <= NAME_LEN_MAX {
            return name;
        }
        let hash = blake3::hash(name.as_bytes()).to_hex();
        format!(
            "{}-{}",
            &valid[..valid.len().min(NAME_LEN_MAX - HASH_LEN - 1)],
            &hash[..HASH_LEN]
        )
    }

    /// Redirects a restore into the drill's namespaces, and creates them.
    pub(super) fn prepare(
        &self,
        client: &Client,
        files: &mut dyn Files,
        options: &Options,
    ) -> Result<Options> {
        let saved = files.paths().iter().filter_map(|path| layout::parse(path)?.0);
        let selected = saved
            .filter(|name| options.namespaces.is_empty() || options.namespaces.iter().any(|n| n == name));
        let mut options = Options {
            map_namespaces: selected
                .map(|name| (name.to_owned(), self.namespace(name)))
                .collect(),
            existing: Existing::Fail,
            status: false,
            ..options.clone()
        };
        for (original, name) in &options.map_namespaces {
            // Test the helper that a real restore of the namespace would get.
            let path = layout::path_of(&Identity::cluster_scoped(NAMESPACES, original));
            if let Some(file) = files.paths().iter().position(|saved| *saved == path) {
                options.unprivileged_helper |=
                    read_object(files, file)?.1["metadata"]["labels"][SECURITY_LABEL] == "restricted";
            }
            self.create_namespace(client, name)?;
        }
        Ok(options)
    }

    fn create_namespace(&self, client: &Client, name: &str) -> Result<()> {
        let create = |id: &Identity, object: Value| {
            match client.write("POST", &id.collection_url(), &object) {
                // The restore of another node's claims, or an earlier drill, has created it.
                Err(Failure::Refused(refusal)) if refusal.code == 409 => client.get(&id.url()),
                created => created,
            }
            .map_err(|failure| failure.into_error(&format!("create {id}")))
        };
        let labels = json!({LABEL: self.label, SECURITY_LABEL: "baseline"});
        let namespace = create(
            &Identity::cluster_scoped(NAMESPACES, name),
            json!({"metadata": {"name": name, "labels": labels}}),
        )?;
        if namespace["metadata"]["labels"][LABEL] != self.label.as_str() {
            let message = format!(
                "namespace {name} exists, but was not created by this drill; delete it or rename the plan"
            );
            return Err(fault::conflict(message));
        }
        let (inside, dns) = (
            json!([{"podSelector": {}}]),
            json!([{"protocol": "UDP", "port": 53}, {"protocol": "TCP", "port": 53}]),
        );
        let spec = json!({
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": inside}],
            "egress": [{"to": inside}, {"ports": dns}],
        });
        let id = Identity::namespaced("networkpolicies.networking.k8s.io", name, "holdfast-drill");
        create(&id, json!({"metadata": {"name": id.name}, "spec": spec})).map(drop)
    }

    /// Deletes the drill's namespaces, and waits until they are gone.
    pub fn clean_up(&self, client: &Client) -> Result<()> {
        let (query, started) = (
            format!("labelSelector={}", encode(&format!("{LABEL}={}", self.label))),
            Instant::now(),
        );
        loop {
            let mut remaining = Vec::new();
            client.list(NAMESPACES, None, &query, &mut |namespace| {
                remaining.push(namespace)
            })?;
            // A copy of a drill's namespace under another name has the label too.
            remaining.retain(|namespace| text(namespace, "/metadata/name").starts_with(PREFIX));
            let Some(first) = remaining.first() else {
                return Ok(());
            };
            if started.elapsed() > DELETE_TIMEOUT {
                let name = holdfast_core::escape(text(first, "/metadata/name"));
                let message = format!(
                    "namespace {name} is still being deleted; see `kubectl describe namespace {name}`"
                );
                return Err(fault::external(ErrorKind::Timeout, message));
            }
            for namespace in remaining
                .iter()
                .filter(|namespace| !object::is_terminating(namespace))
            {
                let (name, mut unchecked) = (text(namespace, "/metadata/name"), Vec::new());
                client.list(CLAIMS, Some(name), "", &mut |claim| {
                    unchecked.extend(Some(claim).filter(is_unchecked))
                })?;
                unchecked
                    .iter()
                    .try_for_each(|claim| retain_volume(client, claim))?;
                client.delete(&Identity::cluster_scoped(NAMESPACES, name), namespace)?;
            }
            client.pause(DELETE_INTERVAL)?;
        }
    }
}

/// Whether a drill restores the object. It creates its namespaces itself.
pub(super) fn allows(id: &Identity) -> bool {
    PASSIVE.contains(&id.resource.as_str()) || WORKLOADS.contains(&id.resource.as_str())
}

/// Removes whatever would let an object act on anything outside its namespace.
pub(super) fn confine(resource: &str, object: &mut Value) {
    remove(object, "/metadata", &["finalizers", "ownerReferences"]);
    // Operators act on annotations, for example by publishing a Service or by copying a Secret.
    if let Some(annotations) = map_mut(object, "/metadata/annotations") {
        annotations.retain(|key, _| key.starts_with("kubernetes.io/service-account."));
    }
    match resource {
        CLAIMS => remove(object, "/spec", &VOLUME_SOURCES),
        "services" if object["spec"]["type"] != "ExternalName" => {
            remove(object, "/spec", &EXTERNAL_FIELDS);
            items_mut(object, "/spec/ports").for_each(|port| remove(port, "", &["nodePort"]));
        }
        _ if WORKLOADS.contains(&resource) => {
            object::set(object, "/spec", "replicas", 0);
            // A Pod with a high priority could evict those of production.
            remove(object, "/spec/template/spec", &["priorityClassName", "priority"]);
            items_mut(object, "/spec/volumeClaimTemplates")
                .for_each(|claim| remove(claim, "/spec", &VOLUME_SOURCES));
            // The node mounts a volume such as an NFS share, so no network policy protects it.
            for volume in items_mut(object, "/spec/template/spec/volumes") {
                if LOCAL_VOLUMES.iter().all(|kind| volume[kind].is_null()) {
                    *volume = json!({"name": volume["name"], "emptyDir": {}});
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_has_no_replicas_and_no_outside_storage() {
        let workload = |replicas, share: Value, claim: Value| {
            let pod = json!({"volumes": [share, {"name": "key", "secret": {}}]});
            json!({"spec": {"replicas": replicas, "template": {"spec": pod}, "volumeClaimTemplates": [{"spec": claim}]}})
        };
        let mut object = workload(
            3,
            json!({"name": "share", "nfs": {}}),
            json!({"volumeName": "production"}),
        );
        confine("statefulsets.apps", &mut object);
        assert_eq!(
            object,
            workload(0, json!({"name": "share", "emptyDir": {}}), json!({}))
        );
    }

    #[test]
    fn every_plan_and_namespace_has_a_valid_name() {
        let name = |plan: &str, namespace: &str| Drill::new("a", plan).namespace(namespace);
        assert_eq!(name("shop", "db"), "drill-shop-db");
        let long = "n".repeat(62);
        let names = [
            name("a.b", "db"),
            name("a_b", "db"),
            name("a", &format!("{long}1")),
            name("a", &format!("{long}2")),
        ];
        assert_eq!(std::collections::BTreeSet::from_iter(&names).len(), names.len());
        assert!(
            names
                .iter()
                .all(|name| crate::settings::check_namespace(name).is_ok())
        );
    }
}
