//! A `[kubernetes.NAME]` section of `agent.toml`: how to reach one cluster.

use holdfast_core::{Result, SourceRef, fault};
use serde::Deserialize;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

const HOOK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);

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
    pub fn check(&self) -> Result<()> {
        self.claims.as_ref().map_or(Ok(()), NodeConfig::check)?;
        match (&self.kubeconfig, self.in_cluster, &self.context) {
            (Some(path), false, _) if path.is_absolute() => Ok(()),
            (Some(_), false, _) => Err(fault::invalid("`kubeconfig` is not an absolute path")),
            (None, true, None) => Ok(()),
            _ => Err(fault::invalid(
                "set either `kubeconfig`, optionally with `context`, or `in_cluster = true`",
            )),
        }
    }
}

/// The section `[kubernetes.NAME.claims]` of `agent.toml`, which allows the agent to read the volumes on its node.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// The name of the agent's node. Defaults to the environment variable `HOLDFAST_NODE`.
    pub node: Option<String>,
    /// The directory below which the agent sees the node's directories.
    pub host_root: PathBuf,
    /// The kubelet's root directory on the node.
    pub kubelet_dir: PathBuf,
    /// The directories of the node that contain `hostPath` and `local` volumes.
    pub volume_dirs: Vec<PathBuf>,
    /// Whether the hooks in the annotations of Pods are run.
    pub hooks: bool,
    /// The limit for each hook, such as `10m`.
    pub hook_timeout: Option<String>,
    /// The limit for the time from the first hook until the volumes are read.
    pub backup_timeout: Option<String>,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            node: None,
            host_root: "/".into(),
            kubelet_dir: "/var/lib/kubelet".into(),
            volume_dirs: Vec::new(),
            hooks: false,
            hook_timeout: None,
            backup_timeout: None,
        }
    }
}

impl NodeConfig {
    pub(crate) fn check(&self) -> Result<()> {
        let mut paths = self
            .volume_dirs
            .iter()
            .chain([&self.host_root, &self.kubelet_dir]);
        if let Some(path) = paths.find(|path| !path.is_absolute()) {
            return Err(fault::invalid(format!("{path:?} is not an absolute path")));
        }
        self.hook_timeout().and(self.backup_timeout()).map(drop)
    }

    /// The name of the agent's node.
    pub fn node(&self) -> Result<String> {
        (self.node.clone().or_else(|| std::env::var("HOLDFAST_NODE").ok())).ok_or_else(|| {
            fault::invalid("set `node` in the `claims` section of agent.toml to the name of this node")
        })
    }

    /// The limit for each hook.
    pub fn hook_timeout(&self) -> Result<Duration> {
        self.hook_timeout
            .as_deref()
            .map_or(Ok(HOOK_TIMEOUT), parse_timeout)
    }

    /// The limit for a backup that runs hooks.
    pub fn backup_timeout(&self) -> Result<Duration> {
        self.backup_timeout
            .as_deref()
            .map_or(Ok(BACKUP_TIMEOUT), parse_timeout)
    }
}

fn parse_timeout(text: &str) -> Result<Duration> {
    let duration = text.parse::<jiff::SignedDuration>().ok();
    duration
        .filter(|duration| duration.is_positive() && duration.as_hours() <= 7 * 24)
        .map(jiff::SignedDuration::unsigned_abs)
        .ok_or_else(|| {
            fault::invalid(format!(
                "{text:?} is not a valid timeout; use a value from 1s to 168h"
            ))
        })
}
