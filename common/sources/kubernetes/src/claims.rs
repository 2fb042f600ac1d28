//! The contents of PersistentVolumeClaims: which node has them, and what a snapshot records about them.
//!
//! A source stores the claims on its agent's node. The claims on another node are stored by the source that
//! [`ClaimSettings::other_nodes`] names, and a group makes one recovery point of both.

mod assign;
mod hooks;
mod survey;

pub use assign::Location;
pub use hooks::Hook;
pub use survey::{Claim, PodRef, Survey};

use crate::{KubeError, Result};
use holdfast_core::SourceRef;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// The parent of the claims' trees in a snapshot.
pub const ROOT: &str = "/claims";
/// Maximum number of claims that one snapshot stores.
pub const STORED_MAX: usize = 256;

/// The annotation of a claim that a restore has created, until its volume is complete.
pub(crate) const INCOMPLETE: &str = "holdfast/incomplete-restore";

const HOOK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);

/// The `claims` section of a source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimSettings {
    /// The claims whose contents are not backed up, as `NAMESPACE/NAME`. A final `*` matches any text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// The source that backs up the claims on each other node, by the node's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub other_nodes: BTreeMap<String, SourceRef>,
    /// When the group's run started, in Unix milliseconds. The controller adds it to a job's settings.
    #[serde(skip_serializing)]
    pub run_started_at: Option<i64>,
}

impl ClaimSettings {
    pub(crate) fn check(&self) -> Result<()> {
        match self
            .exclude
            .iter()
            .find(|pattern| pattern.split('/').count() != 2)
        {
            Some(pattern) => Err(KubeError::invalid(format!(
                "`claims.exclude` takes NAMESPACE/NAME, not {pattern:?}"
            ))),
            None => Ok(()),
        }
    }

    fn excludes(&self, claim: &str) -> bool {
        self.exclude
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => claim.starts_with(prefix),
                None => claim == pattern,
            })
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
            return Err(KubeError::invalid(format!("{path:?} is not an absolute path")));
        }
        self.hook_timeout().and(self.backup_timeout()).map(drop)
    }

    /// The name of the agent's node.
    ///
    /// # Errors
    /// `Invalid` if it is not set.
    pub fn node(&self) -> Result<String> {
        (self.node.clone().or_else(|| std::env::var("HOLDFAST_NODE").ok())).ok_or_else(|| {
            KubeError::invalid("set `node` in the `claims` section of agent.toml to the name of this node")
        })
    }

    /// The limit for each hook.
    ///
    /// # Errors
    /// `Invalid` if it is malformed.
    pub fn hook_timeout(&self) -> Result<Duration> {
        self.hook_timeout
            .as_deref()
            .map_or(Ok(HOOK_TIMEOUT), parse_timeout)
    }

    /// The limit for a backup that runs hooks.
    ///
    /// # Errors
    /// `Invalid` if it is malformed.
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
            KubeError::invalid(format!(
                "{text:?} is not a valid timeout; use a value from 1s to 168h"
            ))
        })
}

/// What a snapshot records about its claims.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Records {
    /// Whether other sources store the claims on other nodes.
    pub has_other_nodes: bool,
    /// The claims whose contents are in this snapshot or in that of another node, by `NAMESPACE/NAME`.
    pub claims: BTreeMap<String, Record>,
}

/// One claim whose contents were backed up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// The name of its PersistentVolume.
    pub volume: String,
    /// The node whose agent reads it.
    pub node: String,
    /// The source that stores it, if that is not the snapshot's own.
    pub source: Option<SourceRef>,
    /// The Pod that used it.
    pub user: Option<User>,
}

/// The settings of a claim's Pod that decide where a new volume must be, and who may write to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The Pod's name.
    pub pod: String,
    /// Its `nodeSelector`.
    pub node_selector: Value,
    /// Its required node affinity.
    pub node_affinity: Value,
    /// Its tolerations.
    pub tolerations: Value,
    /// Its `fsGroup`.
    pub fs_group: Option<u32>,
    /// The `runAsUser` of its first container that mounts a claim.
    #[serde(default)]
    pub run_as_user: Option<u32>,
}

/// The path of a claim's tree in a snapshot. `claim` is `NAMESPACE/NAME`.
#[must_use]
pub fn tree_path(claim: &str) -> String {
    format!("{ROOT}/{claim}")
}

/// The names of the claims that a Pod mounts or will mount. A finished Pod has none.
pub(crate) fn used_by(pod: &Value) -> impl Iterator<Item = &str> {
    let is_finished = matches!(crate::object::text(pod, "/status/phase"), "Succeeded" | "Failed");
    let volumes = crate::object::items(pod, "/spec/volumes").iter();
    volumes
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
        .filter(move |_| !is_finished)
}
