//! Records of the hosts that share a source, because their servers belong to one replicated cluster.

use super::{Agent, Source, is_zero};
use holdfast_core::{Name, SourceRef, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What is known about the nodes of a source's cluster, besides its `members` setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNodes {
    /// The server that `protect` last found on the source's own host.
    pub first: Option<NodeIdentity>,
    /// The hosts that wait for an administrator to make them members.
    pub applicants: Vec<Name>,
    /// The server that an administrator has declared to be the primary.
    pub confirmed: Option<ConfirmedPrimary>,
    /// The members whose servers were last seen as second primaries. This outlasts the connections of their agents.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<Name, NodeTimeline>,
    /// The members whose servers an administrator has declared to be tests, each with the timeline of that test.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tests: BTreeMap<Name, NodeTimeline>,
}

impl Source {
    /// A member that is recorded as a second primary which no administrator has declared a test, and its timeline.
    pub fn second_primary(&self) -> Option<(&Name, &NodeTimeline)> {
        let mut copies = self.nodes.copies.iter();
        copies.find(|(agent, timeline)| self.needs_commits_of(agent, timeline))
    }

    /// Whether the commits of an agent's server on a timeline need a backup: it is a member, and not a declared test.
    pub fn needs_commits_of(&self, agent: &Name, timeline: &NodeTimeline) -> bool {
        self.is_served_by(agent) && self.nodes.tests.get(agent) != Some(timeline)
    }
}

impl ClusterNodes {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The cluster of a PostgreSQL server, and the branch of its history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub system_id: u64,
    pub timeline: u32,
    /// The WAL position at which the timeline began.
    pub forked_at: u64,
    /// The address from which a standby receives WAL.
    pub upstream: String,
}

/// A member whose server is the primary for as long as it stays on one timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedPrimary {
    pub agent: Name,
    pub timeline: u32,
    /// When it was declared; 0 below cluster level 18. A later failover ends the declaration.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub at: UnixMillis,
}

/// The timeline of a second primary. A declaration does not apply to another promotion of the same server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTimeline {
    pub timeline: u32,
    pub forked_at: u64,
}

/// The keys of a source's vault, encrypted to a member that belongs to another vault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedKeys {
    pub source: SourceRef,
    pub vault: VaultId,
    pub epoch: u32,
    /// The public key to which the keys are encrypted.
    #[serde(with = "serde_bytes")]
    pub sealing_key: Vec<u8>,
    /// The encrypted keys, as an age file.
    #[serde(with = "serde_bytes")]
    pub sealed_keys: Vec<u8>,
    /// Proves to the member that a holder of its own vault's keys has sent them.
    #[serde(with = "serde_bytes")]
    pub mac: Vec<u8>,
    /// Proves to the administrator who rotates the keys that one of their holders has approved the member.
    #[serde(with = "serde_bytes")]
    pub approval: Vec<u8>,
}

/// A change to one agent's membership of a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberChange {
    pub source: SourceRef,
    pub agent: Name,
    pub action: MemberAction,
}

/// The kinds of [`MemberChange`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberAction {
    /// The host reports that its server belongs to the source's cluster.
    Join(NodeIdentity),
    /// An administrator makes the host a member, or sends it newer keys.
    Add(Option<SharedKeys>),
    /// The host or an administrator ends the membership or the application.
    Remove,
    /// An administrator declares the host's server to be the primary.
    SetPrimary { timeline: u32 },
    /// An administrator declares the host's server to be a test, whose commits need no backup.
    SetTest(NodeTimeline),
    /// The leader has seen that the host's server is a second primary, or that it is none any more.
    Observe(Option<NodeTimeline>),
}

impl MemberChange {
    /// The action and object of the audit record.
    pub(crate) fn describe(&self) -> (&'static str, String) {
        let action = match self.action {
            MemberAction::Join(_) => "source.join",
            MemberAction::Add(_) => "source.add-member",
            MemberAction::Remove => "source.remove-member",
            MemberAction::SetPrimary { .. } => "source.set-primary",
            MemberAction::SetTest(_) => "source.set-test",
            MemberAction::Observe(_) => "source.observe-member",
        };
        (action, format!("{} (agent {})", self.source, self.agent))
    }
}

impl Agent {
    /// The vault whose keys the agent uses for a source.
    pub fn vault_for(&self, source: &SourceRef) -> VaultId {
        let shared = self.shared_keys.iter().find(|keys| keys.source == *source);
        shared.map_or(self.vault, |keys| keys.vault)
    }

    /// Whether the agent has the keys of a vault.
    pub fn has_vault(&self, vault: VaultId) -> bool {
        self.vault == vault || self.shared_keys.iter().any(|keys| keys.vault == vault)
    }
}
