//! The `restore` step of a recovery plan, and the recovery point that a restore achieves.
//!
//! A step restores one source, or several sources (*members*) of a group. [`RestoreStep`] describes both the step and
//! each of its per-source restores, which [`RestoreStep::targets`] returns.

use holdfast_core::{Name, SnapshotId, SourceRef, UnixMillis};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    ops::Not,
    path::{Component, Path},
};

/// Maximum number of members of a group restore. Each member becomes a job in the catalog entry that starts the step.
const MEMBERS_MAX: usize = 64;
/// Maximum length in bytes of a path, pattern or name. It equals `PATH_MAX`.
const TEXT_MAX: usize = 4096;
/// Maximum number of entries in one list of a step.
const LIST_MAX: usize = 100;

/// Restores one source, or the `members` of a group. The options correspond to those of `holdfastctl restore`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreStep {
    /// The source to restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceRef>,
    /// The group to restore. The snapshots of `members` are taken from one of its runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Name>,
    /// One restore for each source of the group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<RestoreStep>,
    /// The agent that restores. For a group, the default of its members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<Name>,
    /// The absolute target directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The section of `agent.toml` that describes the target server or command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub into: Option<Name>,
    /// `into` names a `[masked_copy.NAME]` section, which receives a masked copy. A drill delivers it too.
    #[serde(skip_serializing_if = "Not::not")]
    pub masked: bool,
    /// The target directory need not be empty.
    #[serde(skip_serializing_if = "Not::not")]
    pub in_place: bool,
    /// Start PostgreSQL or Redis on the restored directory.
    #[serde(skip_serializing_if = "Not::not")]
    pub start: bool,
    /// With `start`: start PostgreSQL before its relation files have been fetched.
    #[serde(skip_serializing_if = "Not::not")]
    pub instant: bool,
    /// How much of its journal PostgreSQL or a continuous source replays. The default is `latest` for a source and
    /// `snapshot` in a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<Replay>,
    /// The PostgreSQL timeline to recover, if the archive has forked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<NonZeroU32>,
    /// Recover PostgreSQL although some WAL may not be archived.
    #[serde(skip_serializing_if = "Not::not")]
    pub accept_loss: bool,
    /// The snapshot to restore if the newest one is suspect. For a group, the default of its members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_suspect: Option<IfSuspect>,
    /// PostgreSQL tablespaces to relocate, as `NAME=DIR`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<String>,
    /// Restore only these files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Restore the contents of this snapshot path directly into the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strip_prefix: Option<String>,
    /// The pattern of the Redis keys to restore into a running server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<String>,
    /// Restore only this database of a PostgreSQL dump.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// A new name for that database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rename: Option<String>,
    /// Omit the roles, ownership and privileges of a PostgreSQL dump.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_owner: bool,
    /// Replace existing keys, databases or Kubernetes objects.
    #[serde(skip_serializing_if = "Not::not")]
    pub replace: bool,
    /// Restore only this Git repository.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// Restore only these Kubernetes namespaces.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// New names for Kubernetes namespaces.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub map_namespaces: BTreeMap<String, String>,
    /// Kubernetes resources that are not restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude_resources: Vec<String>,
    /// The policy for existing Kubernetes objects. The default is `fail`, unless `replace` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub existing: Option<ExistingObjects>,
}

/// The policy for Kubernetes objects that already exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExistingObjects {
    /// Keep them.
    Skip,
    /// Update them to the state in the snapshot.
    Replace,
    /// Change nothing if a namespaced object exists.
    Fail,
}

/// The choice that a plan makes in advance for a snapshot that has an anomaly or has lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IfSuspect {
    /// Restore it.
    Newest,
    /// Restore the last snapshot that is not suspect.
    LastGood,
}

/// Where the WAL replay of a restored PostgreSQL cluster ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Replay {
    /// At the target time of the recovery run, or at the end of the archive if the run has none.
    Latest,
    /// At the end of the backup.
    Snapshot,
}

/// How recent the data of one restore is. Times are those of the catalog's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// The restored source.
    pub source: SourceRef,
    /// The restored snapshot.
    pub snapshot: SnapshotId,
    /// Every write that was acknowledged before this time is restored.
    pub at: UnixMillis,
    /// The time from which the data loss is measured: the target time of the recovery run or, without one, the time at
    /// which the snapshot was selected.
    pub measured_from: UnixMillis,
}

impl RecoveryPoint {
    /// The length of the period whose writes may be missing.
    pub fn loss_ms(&self) -> u64 {
        self.measured_from.saturating_sub(self.at)
    }
}

impl RestoreStep {
    /// Returns one restore per source: the step itself, or the members of its group. After validation, each has a
    /// `source` and an `agent`.
    pub fn targets(&self) -> Vec<Self> {
        if self.group.is_none() {
            return vec![self.clone()];
        }
        let with_agent = |member: &Self| Self {
            agent: member.agent.clone().or_else(|| self.agent.clone()),
            if_suspect: member.if_suspect.or(self.if_suspect),
            ..member.clone()
        };
        self.members.iter().map(with_agent).collect()
    }

    /// Returns the per-source restores, so that a caller can change their destinations. Unlike `targets`, it does not
    /// fill in the `agent` of members, which default to the step's.
    pub fn targets_mut(&mut self) -> &mut [Self] {
        if self.group.is_some() {
            &mut self.members
        } else {
            std::slice::from_mut(self)
        }
    }

    /// Whether the step may change existing data.
    pub fn is_destructive(&self) -> bool {
        let mut all = self.members.iter().chain([self]);
        all.any(|target| target.in_place || target.into.is_some())
    }

    /// Checks everything that does not depend on the catalog.
    pub fn validate(&self) -> Result<(), String> {
        if self.group.is_some() {
            let only_group = Self {
                group: self.group.clone(),
                agent: self.agent.clone(),
                members: self.members.clone(),
                if_suspect: self.if_suspect,
                ..Self::default()
            };
            if *self != only_group {
                return Err(
                    "a group restore accepts only `agent`, `if_suspect` and `members`; set other options on each member"
                        .into(),
                );
            }
            if self.members.is_empty() || self.members.len() > MEMBERS_MAX {
                return Err(format!("a group restore requires 1 to {MEMBERS_MAX} `members`"));
            }
        }
        if self.members.iter().any(|member| member.masked) {
            return Err("`masked` does not apply to the members of a group".into());
        }
        let targets = self.targets();
        let mut sources = BTreeSet::new();
        for (index, target) in targets.iter().enumerate() {
            let Some(source) = &target.source else {
                return Err("a restore requires `source`, or `group` with a `source` in each member".into());
            };
            if !sources.insert(source) {
                return Err(format!("{source} is listed twice in `members`"));
            }
            target
                .validate_target()
                .map_err(|reason| format!("restore of {source}: {reason}"))?;
            if targets[..index].iter().any(|other| target.overlaps(other)) {
                return Err(format!(
                    "restore of {source}: `to` overlaps the directory of another member; restore the inner \
                     directory in a later step"
                ));
            }
        }
        Ok(())
    }

    /// Checks the options of the restore of one source.
    fn validate_target(&self) -> Result<(), String> {
        if self.group.is_some() || !self.members.is_empty() {
            return Err("`members` requires `group`, and groups cannot be nested".into());
        }
        if self.agent.is_none() {
            return Err("`agent` is required".into());
        }
        if self.to.is_some() == self.into.is_some() {
            return Err("set either `to` (a directory) or `into` (a section of agent.toml)".into());
        }
        for (name, path) in [("to", &self.to), ("strip_prefix", &self.strip_prefix)] {
            let is_plain = |path: &Path| {
                path.is_absolute() && path.components().all(|part| part != Component::ParentDir)
            };
            if path.as_ref().is_some_and(|path| !is_plain(Path::new(path))) {
                return Err(format!("`{name}` must be an absolute path without `..`"));
            }
        }
        let masked_copy = Self {
            source: self.source.clone(),
            agent: self.agent.clone(),
            into: self.into.clone(),
            masked: true,
            replay: self.replay,
            timeline: self.timeline,
            accept_loss: self.accept_loss,
            if_suspect: self.if_suspect,
            ..Self::default()
        };
        if self.masked && *self != masked_copy {
            return Err("`masked` requires `into`, whose section has the other settings of the copy".into());
        }
        if self.instant && !self.start {
            return Err("`instant` requires `start`".into());
        }
        if self.replace && self.existing.is_some() {
            return Err("set either `replace` or `existing`".into());
        }
        let lists = [
            &self.tablespaces,
            &self.paths,
            &self.namespaces,
            &self.exclude_resources,
        ];
        if lists.iter().any(|list| list.len() > LIST_MAX) || self.map_namespaces.len() > LIST_MAX {
            return Err(format!("a list must not exceed {LIST_MAX} entries"));
        }
        let single_values = [
            &self.to,
            &self.strip_prefix,
            &self.keys,
            &self.database,
            &self.rename,
            &self.repository,
        ];
        let mut texts = (single_values.into_iter().flatten())
            .chain(lists.into_iter().flatten())
            .chain(self.map_namespaces.iter().flat_map(|(old, new)| [old, new]));
        if texts.any(|text| text.is_empty() || text.len() > TEXT_MAX) {
            return Err(format!("a value must have 1 to {TEXT_MAX} bytes"));
        }
        Ok(())
    }

    /// Whether two restores of single sources share a directory tree, so that they cannot run concurrently.
    pub fn overlaps(&self, other: &Self) -> bool {
        let (Some(own_dir), Some(other_dir)) = (&self.to, &other.to) else {
            return false;
        };
        self.agent == other.agent
            && (Path::new(own_dir).starts_with(other_dir) || Path::new(other_dir).starts_with(own_dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn validate(value: serde_json::Value) -> Result<(), String> {
        serde_json::from_value::<RestoreStep>(value).unwrap().validate()
    }

    #[test]
    fn a_step_names_one_destination_for_each_source() {
        let group = |members| json!({"group": "shop", "agent": "b", "members": members});
        validate(json!({"source": "a/db", "agent": "b", "to": "/srv"})).unwrap();
        validate(group(
            json!([{"source": "a/db", "to": "/srv/db"}, {"source": "a/dump", "into": "main"}]),
        ))
        .unwrap();
        for (step, expected) in [
            (json!({"agent": "b", "to": "/srv"}), "requires `source`"),
            (json!({"source": "a/db", "to": "/srv"}), "`agent`"),
            (json!({"source": "a/db", "agent": "b"}), "either"),
            (json!({"source": "a/db", "agent": "b", "to": "srv"}), "absolute"),
            (
                json!({"source": "a/db", "agent": "b", "to": "/srv/../etc"}),
                "absolute",
            ),
            (json!({"group": "shop", "to": "/srv"}), "each member"),
            (
                json!({"source": "a/db", "agent": "b", "to": "/srv", "masked": true}),
                "requires `into`",
            ),
            (
                group(json!([{"source": "a/db", "into": "copy", "masked": true}])),
                "members of a group",
            ),
            (group(json!([])), "`members`"),
            (
                group(json!([{"source": "a/db", "to": "/a"}, {"source": "a/db", "to": "/b"}])),
                "twice",
            ),
            (
                group(json!([{"source": "a/db", "to": "/a"}, {"source": "a/web", "to": "/a/b"}])),
                "overlaps",
            ),
        ] {
            let error = validate(step).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
