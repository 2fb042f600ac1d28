//! The parameters and reports of jobs that restore a whole PostgreSQL cluster.

use super::{Recovered, RecoverySpec};
use holdfast_core::{SnapshotId, UnixMillis};
use serde::{Deserialize, Serialize};

/// The parameters of a cluster restore, which the agent validates; see `ClusterRestoreSpec` in types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct ClusterRestoreSpec {
    pub snapshot: SnapshotId,
    pub target: String,
    pub in_place: bool,
    pub tablespaces: Vec<String>,
    pub recovery: Option<RecoverySpec>,
    pub exclusive: bool,
    pub action: String,
    pub accept_loss: bool,
    pub no_space_check: bool,
    pub start: bool,
}

/// The result of a cluster restore; see `ClusterReport` in types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct ClusterReport {
    pub dir: String,
    pub complete: bool,
    pub system_id: u64,
    pub server_version: String,
    pub tablespaces: Vec<RestoredTablespace>,
    pub wal_aside: String,
    pub recovery: Option<ClusterRecovery>,
    pub server: Option<StartedServer>,
    pub damaged_count: u64,
    pub damaged: Vec<DamagedBlock>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replayed: Option<ReplayedWal>,
}

/// How recent a restored cluster is after WAL replay; see types.proto.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct ReplayedWal {
    pub until: UnixMillis,
    pub backup_started_at: UnixMillis,
    pub from_standby: bool,
}

/// A tablespace and the directory to which it was restored; see types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct RestoredTablespace {
    pub oid: u32,
    pub name: String,
    pub dir: String,
}

/// The WAL that a restored server replays when it starts; see types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct ClusterRecovery {
    pub timeline: u32,
    pub reaches: String,
    pub wal_files: u64,
    pub wal_bytes: u64,
    pub missing: String,
    pub taken_over: Vec<String>,
    pub left_aside: Vec<String>,
}

/// The state of the server that was started after the restore; see types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct StartedServer {
    pub state: String,
    pub recovered: Option<Recovered>,
    pub log: String,
}

/// A block that had a checksum error when the cluster was backed up; see types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct DamagedBlock {
    pub file: String,
    pub block: u64,
}
