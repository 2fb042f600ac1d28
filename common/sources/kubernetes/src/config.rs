//! A `[kubernetes.NAME]` section of `agent.toml`: how to reach one cluster.

use crate::{KubeError, Result, claims::NodeConfig};
use holdfast_core::SourceRef;
use serde::Deserialize;
use std::{collections::BTreeMap, path::PathBuf};

/// The connection to a cluster. `KUBECONFIG` and `~/.kube/config` are never used implicitly.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// A kubeconfig file. It is read for every job.
    pub kubeconfig: Option<PathBuf>,
    /// The context in that file. It is required if the file has several.
    pub context: Option<String>,
    /// Whether to use the service account of the Pod in which the agent runs.
    pub in_cluster: bool,
    /// Whether restore jobs may write to this cluster.
    pub allow_restore: bool,
    /// The sources whose snapshots such jobs may restore. Defaults to the agent's own.
    pub restore_from: Option<Vec<SourceRef>>,
    /// Whether drills may restore into namespaces of their own in this cluster.
    pub drill: bool,
    /// The image of the Pods through which restores fill claims.
    pub helper_image: Option<String>,
    /// Whether those Pods never run as root.
    pub unprivileged_helper: bool,
    /// Whether restores request more space for a claim that is smaller than its files.
    pub enlarge_claims: bool,
    /// The storage classes that restores use instead of the saved ones, by saved name.
    pub map_storage_classes: BTreeMap<String, String>,
    /// The nodes on which restores create volumes, by the name of the original node.
    pub map_nodes: BTreeMap<String, String>,
    /// Allows backups of the volumes on the agent's node.
    pub claims: Option<NodeConfig>,
}

impl ClusterConfig {
    /// Checks that exactly one way to connect is set.
    ///
    /// # Errors
    /// `Invalid` if none or both are set, a path is relative, or a timeout is malformed.
    pub fn check(&self) -> Result<()> {
        self.claims.as_ref().map_or(Ok(()), NodeConfig::check)?;
        match (&self.kubeconfig, self.in_cluster, &self.context) {
            (Some(path), false, _) if path.is_absolute() => Ok(()),
            (Some(_), false, _) => Err(KubeError::invalid("`kubeconfig` is not an absolute path")),
            (None, true, None) => Ok(()),
            _ => Err(KubeError::invalid(
                "set either `kubeconfig`, optionally with `context`, or `in_cluster = true`",
            )),
        }
    }
}
