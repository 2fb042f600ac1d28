//! The controller's type configuration for openraft, and aliases of openraft's generic types.

use crate::{Proposal, Reply};
use openraft::type_config::alias;
use std::{fmt, path::PathBuf};

openraft::declare_raft_types!(
    /// Requests are proposals, and responses are replies.
    pub TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = openraft::BasicNode,
);

pub type Entry = alias::EntryOf<TypeConfig>;
pub type Payload = alias::EntryPayloadOf<TypeConfig>;
pub type Vote = alias::VoteOf<TypeConfig>;
pub type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotFile>;
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// The reason why a node has stopped.
pub type Fatal = openraft::errors::Fatal<TypeConfig>;

/// The text in openraft's log messages. It omits the command, which may hold keys.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal at {}", self.time)
    }
}

/// A snapshot stored as one file, which is verified when it is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    pub path: PathBuf,
}
