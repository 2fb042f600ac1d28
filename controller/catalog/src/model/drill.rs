//! The restore job of a drill.

use super::RecoverySpec;
use holdfast_core::{Name, SnapshotId, UnixMillis};
use serde::{Deserialize, Serialize};

/// A restore into a drill's scratch directory. It cannot name a target path or a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRestoreSpec {
    /// The recovery plan, whose name is also that of the drill's directory.
    pub plan: Name,
    /// The target: a single path component below the drill's directory.
    pub directory: String,
    /// The snapshot to restore.
    pub snapshot: SnapshotId,
    /// The point to which PostgreSQL or Redis recovers; `None` for the end of the backup.
    pub recovery: Option<RecoverySpec>,
    /// Restore a state that has lost most of its data, which the restorer of its kind would refuse.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_suspect: bool,
    /// Restore only these files.
    pub paths: Vec<String>,
    /// The snapshot path whose contents are restored directly into the target; empty if none is stripped.
    pub strip_prefix: String,
    /// For a dump, the JSON that selects and renames databases; empty to load all.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub options: String,
    /// If set, the restore reads only from this secondary store.
    pub store: Option<StoreContents>,
}

/// The part of the backups that a secondary store holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreContents {
    /// The store's name.
    pub name: Name,
    /// The store holds the snapshots and the WAL from before this time.
    pub before: UnixMillis,
}
