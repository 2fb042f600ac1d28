//! Receives the vault's keys after a rotation.
//!
//! A grant is encrypted to this agent, so controllers cannot read it. It is accepted only if it contains the keys that the agent
//! already has, so controllers cannot create one.

use super::{Layout, State};
use crate::error::Result;
use holdfast_core::limits::KEY_OBJECT_MAX;
use holdfast_net::{durable, sealed};
use holdfast_proto::v1::KeyReport;
use holdfast_repo::VaultKeys;

impl State {
    /// Saves and starts using the granted keys if they are newer, and reports the epoch in use.
    pub(crate) fn receive_keys(&self, sealed_keys: &[u8]) -> KeyReport {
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

    /// Returns false if the granted keys neither extend this agent's keys nor are an earlier version of them.
    fn adopt_keys(&self, sealed_keys: &[u8]) -> Result<bool> {
        let granted = VaultKeys::decode(&sealed::age_open(sealed_keys, &self.sealing, KEY_OBJECT_MAX)?)?;
        if self.keys.extends(&granted) {
            return Ok(true);
        }
        if !granted.extends(&self.keys) {
            return Ok(false);
        }
        // Saved first: after a restart, the agent must be able to read what it spooled.
        durable::write(
            &Layout(&self.dir).vault(),
            &granted.encode(),
            durable::PRIVATE_FILE,
        )?;
        self.keys.adopt(&granted);
        tracing::info!(epoch = granted.current_epoch(), "switched to a new key epoch");
        Ok(true)
    }
}
