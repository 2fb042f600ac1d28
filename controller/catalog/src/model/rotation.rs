//! Records of key rotation: the keys granted to each agent, and the epoch that it uses.

use holdfast_core::{Name, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};

/// An agent's state in the rotation of its vault's keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The vault's keys, encrypted to the agent; empty if none were granted.
    #[serde(with = "serde_bytes")]
    pub sealed_keys: Vec<u8>,
    /// The newest epoch in `sealed_keys`.
    pub granted_epoch: u32,
    /// When that epoch was granted.
    pub granted_at: UnixMillis,
    /// The epoch that the agent last reported; 0 if unknown.
    pub epoch: u32,
    /// Whether the agent reported that its keys differ from the granted ones.
    pub has_conflict: bool,
}

impl Rotation {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A vault's keys, encrypted to one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentGrant {
    pub agent: Name,
    /// The public key to which the keys are encrypted.
    #[serde(with = "serde_bytes")]
    pub sealing_key: Vec<u8>,
    /// The encrypted keys, as an age file.
    #[serde(with = "serde_bytes")]
    pub sealed_keys: Vec<u8>,
}

/// A step of a key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum KeyChange {
    /// Adds a key object with a new epoch. `known_objects` is the number of key objects that the caller saw; the change
    /// is refused if the vault now has a different number.
    Rotate {
        vault: VaultId,
        name: Name,
        epoch: u32,
        #[serde(with = "serde_bytes")]
        key_object: Vec<u8>,
        known_objects: usize,
    },
    /// Records keys for delivery to agents.
    Distribute {
        vault: VaultId,
        name: Name,
        epoch: u32,
        grants: Vec<AgentGrant>,
    },
    /// Records the epoch that an agent uses.
    Report {
        agent: Name,
        incarnation: u32,
        epoch: u32,
        has_conflict: bool,
    },
}
