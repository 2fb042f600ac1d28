//! What recovery reads of a copy of the catalog: what the store should hold, and the key objects once more.

use super::{Cause, Recovery, Refused};
use crate::{RestoreError, Result};
use holdfast_core::{Name, SnapshotId, SourceRef, UnixMillis, VaultId};
use holdfast_net::{
    catalog_copy::{self, COPY_MAX},
    kit::RecoveryKit,
};
use holdfast_store::{Area, ObjectKind};
use serde::Deserialize;
use std::collections::HashSet;

/// Some of the records that controllers write. Version 1 has no time, contents or pages.
#[derive(Deserialize)]
pub(super) struct Inventory {
    #[serde(default)]
    pub written_at: UnixMillis,
    #[serde(default)]
    pub meta: Option<MetaRecord>,
    vaults: Vec<VaultRecord>,
    pub snapshots: Vec<SnapshotRecord>,
    #[serde(default)]
    pub contents: Vec<VaultContent>,
    /// Pages that hold the archived WAL of each source.
    #[serde(default)]
    pub pages: Vec<(SourceRef, Vec<SnapshotId>)>,
}

#[derive(Deserialize)]
pub(super) struct MetaRecord {
    #[serde(default)]
    pub generation: u64,
}

#[derive(Deserialize)]
struct VaultRecord {
    id: VaultId,
    name: Name,
}

#[derive(Deserialize)]
pub(super) struct SnapshotRecord {
    pub id: SnapshotId,
    pub source: SourceRef,
    pub sequence: u64,
    pub finished_at: UnixMillis,
    pub deleted_at: UnixMillis,
    root_len: u64,
}

#[derive(Deserialize)]
pub(super) struct VaultContent {
    pub vault: VaultId,
    pub key_objects: Vec<Vec<u8>>,
    /// By `catalog_copy::pack_mark`.
    pub packs: Vec<u64>,
}

impl Inventory {
    pub(super) fn root_len(&self, id: SnapshotId) -> Option<u64> {
        self.snapshots
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.root_len)
    }

    pub(super) fn vault_name(&self, id: VaultId) -> Option<Name> {
        self.vaults
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.name.clone())
    }
}

impl Recovery {
    /// The newest copy that the kit opens.
    pub(super) async fn newest_inventory(&mut self, kit: &RecoveryKit) -> Result<Option<Inventory>> {
        // No restore depends on a copy, so that it goes on where none can be listed.
        let copies = match self.list(Area::Catalog).await {
            Err(RestoreError::Store(error)) if error.is_denied() || error.is_outage() => {
                return Err(error.into());
            }
            copies => copies.unwrap_or_default(),
        };
        for listed in copies.iter().rev() {
            let bytes = match self.store.get(&listed.name, COPY_MAX).await {
                Ok(bytes) => bytes,
                Err(error) if error.is_denied() || error.is_unreadable() => {
                    self.refused
                        .push(Refused::new(&listed.name, Cause::Unreadable, &error.into()));
                    continue;
                }
                Err(error) if error.is_outage() => return Err(error.into()),
                Err(_) => continue,
            };
            if let Ok(records) = catalog_copy::open(&bytes, &kit.recovery_key)
                && let Ok(inventory) = rmp_serde::from_slice(&records)
            {
                return Ok(Some(inventory));
            }
        }
        Ok(None)
    }

    /// The records that a takeover goes by; empty without any. Of each catalog's newest copy it is the one that knows most snapshots:
    /// a controller that lost its state writes newer copies for the same kit.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn catalog_records(&self, kit: &RecoveryKit) -> Result<Vec<u8>> {
        let (mut best, mut most, mut catalogs) = (Vec::new(), None, HashSet::new());
        for listed in self.list(Area::Catalog).await?.iter().rev() {
            // The names of one catalog's copies end alike.
            if let Some(ObjectKind::Catalog([.., a, b, c, d])) = listed.name.kind()
                && !catalogs.contains(&[a, b, c, d])
                && let Ok(bytes) = self.store.get(&listed.name, COPY_MAX).await
                && let Ok(records) = catalog_copy::open(&bytes, &kit.recovery_key)
                && let Ok(inventory) = rmp_serde::from_slice::<Inventory>(&records)
            {
                catalogs.insert([a, b, c, d]);
                let known = Some(
                    inventory
                        .snapshots
                        .iter()
                        .filter(|record| self.roots.contains_key(&record.id))
                        .count(),
                );
                if known > most {
                    (best, most) = (records.to_vec(), known);
                }
            }
        }
        Ok(best)
    }
}
