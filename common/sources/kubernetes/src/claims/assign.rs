//! Decides which node backs up a claim. Every node reaches the same decision from the same objects.

use super::survey::{Pod, PodRef};
use crate::object::{items, text};
use holdfast_core::escape;
use serde_json::Value;
use std::collections::BTreeSet;

/// The label and the field with which a volume's affinity names its node.
const NODE_KEYS: [&str; 2] = ["kubernetes.io/hostname", "metadata.name"];

/// Where a volume's contents are on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The directory of a `hostPath` or `local` volume.
    pub host_path: Option<String>,
    /// A Pod for which the kubelet has mounted the volume. It never mounts a `hostPath` volume in its own directory.
    pub mounted_for: Option<PodRef>,
}

/// The node that reads a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Assignment<'a> {
    pub node: &'a str,
    /// The index of the Pod that uses the volume there.
    pub pod: Option<usize>,
    pub location: Location,
}

/// Selects the first of `covered` that has the volume. `pods` use its claim. An error is the reason for a gap.
pub(super) fn assign<'a>(
    volume: &Value,
    pods: &[&Pod],
    covered: &BTreeSet<&'a str>,
) -> Result<Assignment<'a>, String> {
    let spec = &volume["spec"];
    if spec["volumeMode"] == "Block" {
        return Err("it is a block volume, which cannot be read as files; add it to `claims.exclude`".into());
    }
    let host_path = spec["hostPath"]["path"]
        .as_str()
        .or(spec["local"]["path"].as_str());
    // A Pod that is starting or terminating may not have its volumes, but it shows where a local volume is.
    let is_usable = |pod: &Pod| pod.is_running || (host_path.is_some() && !pod.node.is_empty());
    let mut nodes: BTreeSet<&str> = pods
        .iter()
        .filter(|pod| is_usable(pod))
        .map(|pod| &*pod.node)
        .collect();
    if nodes.is_empty() && host_path.is_some() {
        nodes = pinned_nodes(volume);
    }
    let Some(first) = nodes.first() else {
        return Err(
            "no running Pod mounts it, so no node can read it; start a Pod that mounts it, or add it to \
                    `claims.exclude`"
                .into(),
        );
    };
    let Some(node) = covered.iter().copied().find(|node| nodes.contains(node)) else {
        return Err(format!(
            "it is on node {}, which no source covers; add that node to `claims.other_nodes`",
            escape(first)
        ));
    };
    let on_node = || pods.iter().enumerate().filter(|(_, pod)| pod.node == node);
    let running = on_node().find(|(_, pod)| pod.is_running);
    let mounted_for = running.filter(|_| !spec["hostPath"].is_object());
    Ok(Assignment {
        node,
        pod: running.or_else(|| on_node().next()).map(|(index, _)| index),
        location: Location {
            host_path: host_path.map(String::from),
            mounted_for: mounted_for.map(|(_, pod)| pod.id.clone()),
        },
    })
}

/// The nodes that a volume's affinity names.
fn pinned_nodes(volume: &Value) -> BTreeSet<&str> {
    let terms = items(volume, "/spec/nodeAffinity/required/nodeSelectorTerms").iter();
    terms
        .flat_map(|term| {
            items(term, "/matchExpressions")
                .iter()
                .chain(items(term, "/matchFields"))
        })
        .filter(|rule| rule["operator"] == "In" && NODE_KEYS.contains(&text(rule, "/key")))
        .flat_map(|rule| items(rule, "/values"))
        .filter_map(Value::as_str)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node_of(spec: Value, pods: &[(&str, &str)]) -> Result<(String, bool), String> {
        let pod = |(node, phase): &(&str, &str)| {
            Pod::of(&json!({"spec": {"nodeName": node}, "status": {"phase": phase}}))
        };
        let pods: Vec<_> = pods.iter().map(pod).collect();
        let found = assign(
            &json!({"spec": spec}),
            &pods.iter().collect::<Vec<_>>(),
            &["b", "c"].into(),
        )?;
        Ok((found.node.into(), found.location.mounted_for.is_some()))
    }

    #[test]
    fn a_shared_volume_is_read_by_the_first_covered_node() {
        let pods = [("a", "Running"), ("c", "Running"), ("b", "Running")];
        assert_eq!(node_of(json!({"nfs": {}}), &pods), Ok(("b".into(), true)));
        assert!(
            node_of(json!({"nfs": {}}), &pods[..1])
                .unwrap_err()
                .contains("node a")
        );
    }

    #[test]
    fn only_a_local_volume_can_be_read_without_a_running_pod() {
        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["c"]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        let (local, pending) = (
            json!({"hostPath": {"path": "/a"}, "nodeAffinity": affinity}),
            [("b", "Pending")],
        );
        assert_eq!(node_of(local, &[]), Ok(("c".into(), false)));
        assert_eq!(
            node_of(json!({"local": {"path": "/a"}}), &pending),
            Ok(("b".into(), false))
        );
        for spec in [
            json!({"csi": {}, "nodeAffinity": affinity}),
            json!({"local": {"path": "/a"}, "volumeMode": "Block"}),
        ] {
            assert!(node_of(spec, &pending).is_err());
        }
        assert!(node_of(json!({"hostPath": {"path": "/a"}}), &[]).is_err());
    }
}
