//! Key rotation.
//!
//! A new key object is committed to the catalog first, so that only one of several concurrent rotations ever reaches a store. Agents
//! receive the key only after it was read back from the primary store.

use super::{Control, name_of, vaults};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        apply::CONCURRENT_ROTATION,
        model::{AgentGrant, KeyChange},
        paged,
        split::Split,
    },
    error::{Error, Result},
    storage::{key_epoch, verify::admin_keys},
    wire::{id, invalid},
};
use holdfast_core::{Name, VaultId, limits};
use holdfast_net::sealed::{self, FIRST_EPOCH};
use holdfast_proto::v1;

/// Maximum number of grants in one request, which bounds the size of its log entry.
const GRANTS_MAX: usize = 16;
/// Maximum length of an agent's public key.
const SEALING_KEY_MAX: usize = 256;

impl Control {
    pub(super) async fn rotate_key(
        &self,
        actor: Actor,
        request: v1::RotateKeyRequest,
    ) -> Result<v1::RotateKeyResponse> {
        let vault = id(&request.vault)?;
        let view = self.catalog.read().await?;
        let name = vault_name(&view, vault)?;
        vaults::check(&view, vault, &name, &request.key_object)?;
        let epoch = sealed::epoch(&request.key_object);
        if epoch <= request.previous_epoch {
            return Err(invalid("the key object does not contain a new epoch"));
        }
        // After a forced failover, a former member that is not imported yet may have used the new epoch for a different
        // key. Rotation is therefore refused, unless an agent already uses the epoch: the request then only restores
        // its key.
        if Split::read(&view)?.is_some() && !is_epoch_in_use(&view, vault, epoch)? {
            Split::refuse_while_open(&view, "key rotation")?;
        }
        // Read the stores before the catalog. In the other order, a concurrent rotation could look like keys that the
        // catalog has lost.
        // `health.sites` manages the secondary stores.
        let stored = self.health.sites.stored_keys(vault).await?;
        let known = self.catalog.read().await?.key_objects(vault)?;
        // If the catalog already has this key object, the request is a retry and only needs to write it to the store.
        if !known.iter().any(|object| request.key_object == *object) {
            if sealed::newest_epoch(&known) != request.previous_epoch {
                return Err(Error::conflict(CONCURRENT_ROTATION));
            }
            let newest = sealed::newest_keys(&stored, &admin_keys(&view)?, vault);
            if newest.is_some_and(|(.., object)| sealed::epoch(object) > request.previous_epoch) {
                return Err(Error::conflict(format!(
                    "a store has newer keys for vault {name} than the catalog; import them with `holdfastctl \
                     takeover` first"
                )));
            }
            let change = KeyChange::Rotate {
                vault,
                name,
                epoch,
                key_object: request.key_object.into(),
                known_objects: known.len(),
            };
            self.propose(actor, &request.request_id, Command::Keys(change))
                .await?;
        }
        self.maintenance.store_key_objects(vault).await?;
        Ok(v1::RotateKeyResponse {})
    }

    pub(super) async fn distribute_keys(
        &self,
        actor: Actor,
        request: v1::DistributeKeysRequest,
    ) -> Result<v1::DistributeKeysResponse> {
        if request.grants.len() > GRANTS_MAX {
            return Err(invalid(format!(
                "a request can contain at most {GRANTS_MAX} grants"
            )));
        }
        let grants: Vec<_> = request
            .grants
            .into_iter()
            .map(parse_grant)
            .collect::<Result<_>>()?;
        let (vault, epoch) = (id(&request.vault)?, request.epoch);
        let view = self.catalog.read().await?;
        let name = vault_name(&view, vault)?;
        if key_epoch::current(&view, vault)? != epoch {
            return Err(Error::conflict(CONCURRENT_ROTATION));
        }
        self.maintenance.store_key_objects(vault).await?;
        let skipped = self.health.sites.copy_keys(vault).await?;
        if !grants.is_empty() {
            let change = KeyChange::Distribute {
                vault,
                name,
                epoch,
                grants,
            };
            self.propose(actor, &request.request_id, Command::Keys(change))
                .await?;
        }
        Ok(v1::DistributeKeysResponse {
            skipped_stores: skipped.into_iter().collect(),
        })
    }

    /// Writes a rotated vault's key objects to the store. A token carries the newest keys, which an interrupted
    /// rotation may have left only in the catalog.
    pub(super) async fn store_rotated_keys(&self, vault: Option<VaultId>) -> Result<()> {
        let view = self.catalog.read().await?;
        match vault {
            Some(vault) if key_epoch::current(&view, vault)? > FIRST_EPOCH => {
                self.maintenance.store_key_objects(vault).await
            }
            _ => Ok(()),
        }
    }
}

/// Whether an agent of the vault has reported that epoch or a later one.
fn is_epoch_in_use(view: &CatalogView, vault: VaultId, epoch: u32) -> Result<bool> {
    for agent in paged(|after, limit| view.agents(after, limit)) {
        let agent = agent?;
        if agent.vault == vault && agent.rotation.epoch >= epoch {
            return Ok(true);
        }
    }
    Ok(false)
}

fn vault_name(view: &CatalogView, vault: VaultId) -> Result<Name> {
    let name = view.vault(vault)?.map(|vault| vault.name);
    name.ok_or_else(|| Error::not_found(format!("vault {vault} does not exist")))
}

fn parse_grant(wire: v1::AgentGrant) -> Result<AgentGrant> {
    if wire.sealed_keys.len() > limits::KEY_OBJECT_MAX || wire.sealing_key.len() > SEALING_KEY_MAX {
        return Err(invalid("a grant is too long"));
    }
    Ok(AgentGrant {
        agent: name_of(&wire.agent)?,
        sealing_key: wire.sealing_key.into(),
        sealed_keys: wire.sealed_keys.into(),
    })
}
