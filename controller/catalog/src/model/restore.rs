//! The parameters of a job in which an agent restores files.

use super::RestoreOptions;
use holdfast_core::SnapshotId;
use serde::{Deserialize, Serialize};

/// The files to restore, and their destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpec {
    /// The snapshot to restore from.
    pub snapshot: SnapshotId,
    /// Absolute directory on the agent's host.
    pub target: String,
    /// The paths to restore; empty for all.
    pub paths: Vec<String>,
    /// Allow a target that is not empty.
    pub in_place: bool,
    /// Restore ownership by numeric UID and GID.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub numeric_owner: bool,
    /// Additional options. An agent that does not support them must refuse the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<RestoreOptions>,
}
