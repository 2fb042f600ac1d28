//! Receives the vault's keys after a rotation.
//!
//! The new keys arrive in a *grant* that is encrypted to this agent, so controllers cannot read it. A grant is accepted
//! only if it also contains the keys that the agent already has, so controllers cannot forge one.

use super::{Layout, State};
use holdfast_core::{Result, limits::KEY_OBJECT_MAX};
use holdfast_net::{durable, sealed};
use holdfast_proto::v1::KeyReport;
use holdfast_repo::VaultKeys;

impl State {
    /// Saves and starts using the granted keys if they are newer, and reports the epoch in use.
    pub fn receive_keys(&self, sealed_keys: &[u8]) -> KeyReport {
        // Neither an empty grant nor a failure to install one is a conflict between keys.
        let is_compatible = sealed_keys.is_empty()
            || self.adopt_keys(sealed_keys).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot install the new vault keys; the previous keys remain in use");
                true
            });
        if !is_compatible {
            tracing::error!(
                "the vault keys from the controllers conflict with this agent's keys and were rejected"
            );
        }
        KeyReport {
            epoch: self.keys.current_epoch(),
            has_conflict: !is_compatible,
        }
    }

    /// Adopts the granted keys if they are newer. Returns `false` if they conflict: they neither extend this agent's
    /// keys nor are an earlier version of them.
    fn adopt_keys(&self, sealed_keys: &[u8]) -> Result<bool> {
        let granted = VaultKeys::decode(&sealed::age_open(sealed_keys, &self.sealing, KEY_OBJECT_MAX)?)?;
        if self.keys.extends(&granted) {
            return Ok(true);
        }
        if !granted.extends(&self.keys) {
            return Ok(false);
        }
        // Save the keys before using them, so that after a restart the agent can read the WAL that it spooled.
        durable::write(
            &Layout(&self.dir).vault_keys(),
            &granted.encode(),
            durable::PRIVATE_FILE,
        )?;
        self.keys.adopt(&granted);
        tracing::info!(epoch = granted.current_epoch(), "switched to a new key epoch");
        Ok(true)
    }
}
