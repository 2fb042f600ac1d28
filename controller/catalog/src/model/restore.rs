//! The order for a restore of files by an agent.

use holdfast_core::SnapshotId;
use serde::{Deserialize, Serialize};

/// What to restore where.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpec {
    /// Which snapshot.
    pub snapshot: SnapshotId,
    /// Absolute directory on the agent's host.
    pub target: String,
    /// Only these paths; empty: everything.
    pub paths: Vec<String>,
    /// A target that is not empty is allowed.
    pub in_place: bool,
    /// Owners by their numbers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub numeric_owner: bool,
    /// What an agent must know of, or refuse the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<RestoreOptions>,
}

/// How it deals with what is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// Only the plan.
    pub dry_run: bool,
    /// What changed since the snapshot stays.
    pub keep_newer: bool,
    /// All that is there stays.
    pub only_missing: bool,
    /// Large files are written over.
    pub overwrite: bool,
    /// Begins also where there seems to be no room.
    pub no_space_check: bool,
    /// What lies below this path goes straight into the target; empty: none.
    pub strip_prefix: String,
}
