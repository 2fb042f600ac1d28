//! Imports key epochs that are in the store but not in the catalog, because the controller was restored to a state
//! before a rotation.

use super::{CatalogBackupWriter, key_objects_in};
use crate::{
    catalog::{Actor, Command, Queries as _},
    error::{Error, Result},
    storage::{key_epoch, verify::admin_keys},
};
use holdfast_core::VaultId;
use holdfast_net::sealed;
use std::collections::BTreeMap;

impl CatalogBackupWriter {
    /// Imports each vault's newest key object if a known administrator signed it, and records the epochs found for `status`.
    pub(crate) async fn import_newer_keys(&self) -> Result<()> {
        // The store is read before the catalog, so that a concurrent rotation is not mistaken for a lost one.
        let stored = key_objects_in(&*self.store).await?;
        let view = self.catalog.read().await?;
        let admins = admin_keys(&view)?;
        for (vault, objects) in stored {
            // A vault that the catalog does not know can only be imported by a takeover.
            let Some(known) = view.vault(vault)? else { continue };
            let current = key_epoch::current(&view, vault)?;
            let newer: Vec<_> = objects
                .into_values()
                .filter(|object| sealed::epoch(object) > current && sealed::signer(object, vault).is_some())
                .collect();
            if newer.is_empty() {
                continue;
            }
            self.stored_epochs
                .lock()
                .insert(vault, sealed::newest_epoch(&newer));
            let newest = sealed::newest_keys(&newer, &admins, vault);
            let Some((.., object)) = newest.filter(|(_, name, _)| name.as_ref() == Some(&known.name)) else {
                continue;
            };
            let command = Command::PutVault {
                vault,
                name: known.name,
                key_object: object.to_vec(),
            };
            match self.catalog.propose(Actor::System, None, command).await {
                Ok(_) => {
                    tracing::warn!(%vault, "imported a newer key object from the store into the catalog")
                }
                Err(Error::Refused(refusal)) => {
                    tracing::warn!(%vault, why = refusal.text, "cannot import a key object from the store");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// For each vault whose keys in the store were found to be newer than the catalog's, the store's newest key epoch.
    /// The catalog may have caught up since.
    pub(crate) fn stored_epochs(&self) -> BTreeMap<VaultId, u32> {
        self.stored_epochs.lock().clone()
    }
}
