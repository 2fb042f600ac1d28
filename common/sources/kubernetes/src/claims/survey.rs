//! Lists a source's claims with their volumes and Pods, and assigns each to a node.

use super::{
    ClaimSettings, Hook, INCOMPLETE, Location, Record, Records, STORED_MAX, User, assign::assign, used_by,
};
use crate::{
    Client, Settings,
    layout::Gap,
    object::{self, CLAIMS, Identity, PODS, VOLUMES, encode, items, text},
};
use holdfast_core::{ErrorKind, Result, escape, fault};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// One Pod. Its UID distinguishes it from a later Pod of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRef {
    namespace: String,
    name: String,
    /// The Pod's UID.
    pub uid: String,
}

impl PodRef {
    pub(super) fn identity(&self) -> Identity {
        Identity::namespaced(PODS, &self.namespace, &self.name)
    }

    /// Reads the Pod, unless it has been deleted or replaced.
    pub(super) fn find(&self, client: &Client) -> Result<Option<Value>> {
        Ok(self
            .find_by_name(client)?
            .filter(|pod| pod["metadata"]["uid"] == self.uid.as_str()))
    }

    /// Reads the Pod or its replacement with a list request, because a backup has no permission to get single objects.
    pub(super) fn find_by_name(&self, client: &Client) -> Result<Option<Value>> {
        let mut found = None;
        let query = format!(
            "fieldSelector={}",
            encode(&format!("metadata.name={}", self.name))
        );
        client.list(PODS, Some(&self.namespace), &query, &mut |pod| found = Some(pod))?;
        Ok(found)
    }

    /// Whether the Pod has finished or is being deleted, so that the kubelet unmounts its volumes.
    pub fn is_ending(&self, client: &Client) -> Result<bool> {
        Ok(self.find(client)?.is_none_or(|pod| !Pod::of(&pod).is_running))
    }
}

impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&format!("{}/{}", self.namespace, self.name)))
    }
}

/// The parts of a Pod that concern its claims.
pub(super) struct Pod {
    pub id: PodRef,
    /// Empty until the Pod is scheduled.
    pub node: String,
    pub is_running: bool,
    /// Whether it is being deleted but still has a running container, which may write to its volumes.
    is_shutting_down: bool,
    /// When its volumes were mounted, or else when it was started.
    started_at: Option<jiff::Timestamp>,
    claims: Vec<String>,
    user: User,
    hook: Option<Hook>,
}

impl Pod {
    pub(super) fn of(pod: &Value) -> Self {
        let (spec, field) = (&pod["spec"], |pointer| text(pod, pointer).to_owned());
        let id = PodRef {
            namespace: field("/metadata/namespace"),
            name: field("/metadata/name"),
            uid: field("/metadata/uid"),
        };
        let fs_group = spec["securityContext"]["fsGroup"].as_u64();
        let conditions = items(pod, "/status/conditions").iter();
        let mounted = conditions.filter(|condition| condition["type"] == "PodReadyToStartContainers");
        let times = mounted
            .map(|condition| text(condition, "/lastTransitionTime"))
            .chain([text(pod, "/status/startTime")]);
        let is_claim = |name: &Value| {
            items(spec, "/volumes")
                .iter()
                .any(|volume| volume["name"] == *name && volume["persistentVolumeClaim"].is_object())
        };
        let mut containers = items(spec, "/containers").iter();
        let container = containers.find(|container| {
            items(container, "/volumeMounts")
                .iter()
                .any(|mount| is_claim(&mount["name"]))
        });
        let run_as_user = container
            .into_iter()
            .chain([spec])
            .find_map(|owner| owner["securityContext"]["runAsUser"].as_u64());
        let has_running_container = items(pod, "/status/containerStatuses")
            .iter()
            .chain(items(pod, "/status/initContainerStatuses"))
            .any(|status| status["state"]["running"].is_object());
        Self {
            is_shutting_down: object::is_terminating(pod) && has_running_container,
            node: field("/spec/nodeName"),
            is_running: pod["status"]["phase"] == "Running" && !object::is_terminating(pod),
            started_at: times.filter_map(|time| time.parse().ok()).max(),
            claims: used_by(pod)
                .map(|name| format!("{}/{name}", id.namespace))
                .collect(),
            user: User {
                pod: id.name.clone(),
                node_selector: spec["nodeSelector"].clone(),
                node_affinity:
                    spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"].clone(),
                tolerations: spec["tolerations"].clone(),
                fs_group: fs_group.and_then(|id| id.try_into().ok()),
                run_as_user: run_as_user.and_then(|id| id.try_into().ok()),
            },
            hook: Hook::of(pod, &id),
            id,
        }
    }

    /// Whether it may write to its volumes although its hook is not run.
    fn skips_hook(&self) -> bool {
        self.is_shutting_down && self.hook.is_some()
    }
}

/// A claim that this node reads.
#[derive(Debug)]
pub struct Claim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// The name of its PersistentVolume.
    pub volume: String,
    /// Where its contents are.
    pub location: Location,
    /// The hooks of the running Pods that use it, on any node.
    pub hooks: Vec<Hook>,
    /// The terminating Pods that still use it, and whose hooks are not run.
    pub skipped_hooks: Vec<PodRef>,
}

/// The claims of a source at one time.
#[derive(Debug, Default)]
pub struct Survey {
    /// The claims that this node reads.
    pub local: Vec<Claim>,
    /// Those claims, and the claims that other nodes read.
    pub records: Records,
    /// The claims that no node can read. The subject is `NAMESPACE/NAME`.
    pub gaps: Vec<Gap>,
    /// The claims that `exclude` omits.
    pub excluded: Vec<String>,
    /// When each claim on another node was created.
    pub created_elsewhere: BTreeMap<String, jiff::Timestamp>,
}

impl Survey {
    /// Finds the claims that `settings` select. `node` is the agent's node.
    pub fn take(client: &Client, settings: &Settings, claims: &ClaimSettings, node: &str) -> Result<Self> {
        settings.check()?;
        if claims.other_nodes.contains_key(node) {
            let message = format!(
                "`claims.other_nodes` names {}, which is this agent's own node",
                escape(node)
            );
            return Err(fault::invalid(message));
        }
        let covered: BTreeSet<&str> = claims
            .other_nodes
            .keys()
            .map(String::as_str)
            .chain([node])
            .collect();
        let mut survey = Self::default();
        survey.records.has_other_nodes = !claims.other_nodes.is_empty();
        for (namespace, bound) in bound_claims(client, settings)? {
            let mut pods = Vec::new();
            client.list(PODS, Some(&namespace), "", &mut |pod| {
                pods.extend(Some(Pod::of(&pod)).filter(|pod| !pod.claims.is_empty()));
            })?;
            for BoundClaim {
                name,
                volume,
                created_at,
                is_incomplete,
            } in bound
            {
                if claims.excludes(&name) {
                    survey.excluded.push(name);
                    continue;
                }
                let id = Identity::cluster_scoped(VOLUMES, &volume);
                let found = client.find(&id.url());
                let found = found.map_err(|failure| failure.into_error(&format!("read {id}")))?;
                let users: Vec<_> = pods.iter().filter(|pod| pod.claims.contains(&name)).collect();
                let found = match found {
                    _ if is_incomplete => {
                        Err("a restore has not finished filling it; repeat that restore".to_owned())
                    }
                    found => found.ok_or_else(|| "its volume no longer exists".to_owned()),
                };
                let assigned = match found.and_then(|found| assign(&found, &users, &covered)) {
                    Ok(assigned) => assigned,
                    Err(reason) => {
                        survey.gaps.push(Gap::new(name, reason));
                        continue;
                    }
                };
                let user = assigned.pod.and_then(|index| users.get(index));
                if let Some(time) = created_at.filter(|_| assigned.node != node) {
                    survey.created_elsewhere.insert(name.clone(), time);
                }
                // The other node may have been read before the claim arrived. Kubernetes records whole seconds.
                let started = user
                    .and_then(|pod| pod.started_at)
                    .max(created_at)
                    .map(jiff::Timestamp::as_second);
                if assigned.node != node
                    && claims
                        .run_started_at
                        .is_some_and(|run| started >= Some(run / 1000))
                {
                    let reason = format!(
                        "it or its Pod appeared on node {} during this run, so that node's snapshot may lack it; run the group again",
                        escape(assigned.node)
                    );
                    survey.gaps.push(Gap::new(name, reason));
                    continue;
                }
                let record = Record {
                    volume: volume.clone(),
                    node: assigned.node.into(),
                    source: claims.other_nodes.get(assigned.node).cloned(),
                    user: user.map(|pod| pod.user.clone()),
                };
                survey.records.claims.insert(name.clone(), record);
                if assigned.node == node {
                    let running = users.iter().filter(|pod| pod.is_running);
                    let skipped = users.iter().filter(|pod| pod.skips_hook());
                    survey.local.push(Claim {
                        name,
                        volume,
                        location: assigned.location,
                        hooks: running.filter_map(|pod| pod.hook.clone()).collect(),
                        skipped_hooks: skipped.map(|pod| pod.id.clone()).collect(),
                    });
                }
            }
        }
        if survey.local.len() > STORED_MAX {
            let message =
                format!("the source has more than {STORED_MAX} claims on this node; split it by namespace");
            return Err(fault::external(ErrorKind::TooLarge, message));
        }
        Ok(survey)
    }
}

/// A claim that has a volume.
struct BoundClaim {
    /// `NAMESPACE/NAME`.
    name: String,
    volume: String,
    created_at: Option<jiff::Timestamp>,
    is_incomplete: bool,
}

/// The selected claims that have a volume, by namespace.
fn bound_claims(client: &Client, settings: &Settings) -> Result<BTreeMap<String, Vec<BoundClaim>>> {
    let mut scopes: BTreeSet<_> = settings
        .namespaces
        .iter()
        .map(|name| Some(name.as_str()))
        .collect();
    if scopes.is_empty() {
        scopes.insert(None);
    }
    let query = format!(
        "labelSelector={}",
        encode(settings.selector.as_deref().unwrap_or_default())
    );
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for scope in scopes {
        client.list(CLAIMS, scope, &query, &mut |claim| {
            let (namespace, volume) = (
                text(&claim, "/metadata/namespace"),
                text(&claim, "/spec/volumeName"),
            );
            // The claim of an ephemeral volume is deleted with its Pod.
            let is_ephemeral = items(&claim, "/metadata/ownerReferences").iter().any(|owner| {
                owner["kind"] == "Pod" && owner["controller"] == true && is_named_after(&claim, owner)
            });
            let is_bound = !volume.is_empty() && claim["status"]["phase"] != "Pending";
            if settings.selects_namespace(namespace) && is_bound && !is_ephemeral {
                let name = format!("{namespace}/{}", text(&claim, "/metadata/name"));
                found.entry(namespace.to_owned()).or_default().push(BoundClaim {
                    name,
                    volume: volume.into(),
                    created_at: text(&claim, "/metadata/creationTimestamp").parse().ok(),
                    is_incomplete: claim["metadata"]["annotations"][INCOMPLETE].is_string(),
                });
            }
        })?;
    }
    Ok(found)
}

/// An ephemeral claim is named `POD-VOLUME`. A Pod also owns the claim `TEMPLATE-POD` of a shrinking StatefulSet.
fn is_named_after(claim: &Value, pod: &Value) -> bool {
    text(claim, "/metadata/name").starts_with(&format!("{}-", text(pod, "/name")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_terminating_pod_skips_its_hook_while_a_container_runs() {
        let mut pod = json!({
            "metadata": {"annotations": {"holdfast/pre-backup": "sync"}},
            "status": {"phase": "Running", "containerStatuses": [{"state": {"running": {}}}]},
        });
        assert!(!Pod::of(&pod).skips_hook());
        pod["metadata"]["deletionTimestamp"] = json!("2026-12-10T03:00:00Z");
        assert!(Pod::of(&pod).skips_hook());
        pod["status"]["containerStatuses"][0]["state"] = json!({"terminated": {}});
        assert!(!Pod::of(&pod).skips_hook());
    }
}
