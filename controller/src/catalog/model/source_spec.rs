//! Sources and restores whose settings only agents and `holdfastctl` interpret.

use holdfast_core::{Name, SnapshotId};
use serde::{Deserialize, Serialize};

/// A source of any kind other than files and PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSpec {
    /// The source kind.
    pub kind: Name,
    /// A JSON object defined by the kind.
    pub settings: String,
    /// Other agents that may back the source up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Name>,
}

/// A restore that is specific to the snapshot's source kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRestoreSpec {
    /// The snapshot to restore.
    pub snapshot: SnapshotId,
    /// An absolute directory, or the name of a server in `agent.toml`.
    pub target: String,
    /// A JSON object defined by the kind.
    pub options: String,
    /// The directory need not be empty.
    pub in_place: bool,
    /// Only report the plan.
    pub dry_run: bool,
    /// Skip the check for free space.
    pub no_space_check: bool,
}
