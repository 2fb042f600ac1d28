//! The JSON and table form of agents.

use super::{or_dash, text};
use crate::output::{columns, short_time};
use holdfast_client::row;
use holdfast_core::{SourceRef, VaultId};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// An agent, as `get agents` lists it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct AgentRow {
        pub(crate) name: String,
        pub(crate) connected: bool,
        pub(crate) vault: VaultId,
        vault_name: String,
        incarnation: u32,
        version: Option<String>,
        pub(crate) joined_at: Option<String>,
        last_seen_at: Option<String>,
        allow: Vec<String>,
        may_protect: bool,
        signing_public_key: Option<String> = text(hex::encode(&signing_key)),
        sealing_recipient: Option<String> = text(String::from_utf8_lossy(&sealing_key).into_owned()),
        #[serde(skip)]
        pub(crate) keys: AgentKeys = AgentKeys {
            signing: signing_key.to_vec(),
            sealing: sealing_key.to_vec(),
            mac: keys_mac.to_vec(),
            epoch: key_epoch,
            granted_epoch,
            has_conflict: has_key_conflict,
            shared: shared_keys.clone(),
        },
        #[serde(skip)]
        last_seen_millis: u64 = last_seen_at,
    }
    try_from v1::Agent { signing_key, sealing_key, keys_mac, key_epoch, granted_epoch, has_key_conflict, shared_keys }
}

impl AgentRow {
    /// The keys that the agent has received for a source in another vault.
    pub(crate) fn keys_for(&self, source: &SourceRef) -> Option<&v1::SharedKeys> {
        (self.keys.shared.iter()).find(|keys| keys.source == source.to_string())
    }

    /// The keys that the agent has received for the sources in another vault.
    pub(crate) fn keys_in(&self, vault: VaultId) -> impl Iterator<Item = &v1::SharedKeys> {
        (self.keys.shared.iter()).filter(move |keys| keys.vault == vault.as_bytes()[..])
    }

    /// The agent with the epochs that it has of a vault, if it has that vault's keys.
    pub(crate) fn in_vault(&self, vault: VaultId) -> Option<Self> {
        let mut row = self.clone();
        if self.vault != vault {
            row.keys.epoch = self.keys_in(vault).map(|keys| keys.confirmed_epoch).min()?;
            row.keys.granted_epoch = self.keys_in(vault).map(|keys| keys.epoch).min()?;
            row.keys.has_conflict = false;
        }
        Some(row)
    }
}

/// An agent's public keys as the controller sent them, with the MAC that endorses them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AgentKeys {
    pub(crate) signing: Vec<u8>,
    pub(crate) sealing: Vec<u8>,
    pub(crate) mac: Vec<u8>,
    /// The key epoch that the agent reported; 0 if unknown.
    pub(crate) epoch: u32,
    /// The newest key epoch that was granted to the agent.
    pub(crate) granted_epoch: u32,
    pub(crate) has_conflict: bool,
    /// The keys that it has received for sources in other vaults.
    shared: Vec<v1::SharedKeys>,
}

columns! {
    row: AgentRow, list = "AgentList", name = row.name;

    "NAME" => row.name,
    "CONNECTED" => if row.connected { "yes" } else { "no" },
    "LAST SEEN" => short_time(row.last_seen_millis),
    "VAULT" => row.vault_name,
    "VERSION" => or_dash(&row.version),
    wide:
    "INCARNATION" => row.incarnation,
    "ALLOW" => row.allow.join(", "),
}
