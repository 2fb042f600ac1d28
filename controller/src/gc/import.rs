//! Copies the snapshots that only a secondary store has into the primary store, so that a takeover can add them to the catalog.

use super::{
    Gc, GenuineRoot,
    unknown::{RootId, has_record, name},
};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    object::{self, Content, Object},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{ErrorKind, VaultId, limits};
use holdfast_repo::{
    Root,
    pack::{HEADER_LEN, pack_vault},
};
use holdfast_store::{ObjectKind, Store};
use std::collections::HashSet;

/// Packs in memory at a time.
const TRANSFERS: usize = 4;

impl Gc {
    /// Copies those of the roots that the catalog has never known, after the unknown packs of their vaults, and returns them.
    /// The caller keeps sessions and collections out until the packs are registered.
    pub(super) async fn import(&self, from: &dyn Store, roots: &[GenuineRoot]) -> Result<Vec<RootId>> {
        let (view, mut wanted) = (self.catalog.view(), Vec::new());
        for root in roots {
            if !has_record(&view, root.id)? && view.root_forgotten_at(root.id)?.is_none() {
                wanted.push(root);
            }
        }
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        self.import_packs(from, &wanted.iter().map(|root| root.vault).collect())
            .await?;
        let mut copied = Vec::new();
        for root in wanted {
            let id = (root.vault, root.id);
            let bytes = from.get(&name(&id), limits::ROOT_MAX).await?;
            if Root::hash(&bytes) == root.hash && self.store.head(&name(&id)).await?.is_none() {
                self.store.put(&name(&id), bytes).await?;
                copied.push(id);
            }
        }
        Ok(copied)
    }

    /// Removes imported roots that the catalog refused. An incomplete one would stop the collection of its vault.
    pub(super) async fn remove_refused(&self, imported: &[RootId]) -> Result<()> {
        let view = self.catalog.read().await?;
        for root in imported {
            if !has_record(&view, root.1)? {
                self.store.delete(&name(root)).await?;
            }
        }
        Ok(())
    }

    async fn import_packs(&self, from: &dyn Store, vaults: &HashSet<VaultId>) -> Result<()> {
        let (view, present, mut packs) = (self.catalog.view(), object::list(&*self.store).await?, Vec::new());
        for (kind, len) in object::list(from).await? {
            if let ObjectKind::Pack(id) = kind
                && present.get(&kind) != Some(&len)
                && !view.pack_exists(id)?
                && view.pack_deleted_at(id)?.is_none()
            {
                packs.push((id, len));
            }
        }
        let mut imports = stream::iter(packs)
            .map(|(id, len)| async move {
                let kind = ObjectKind::Pack(id);
                let header = match from.get_range(&kind.into(), 0, HEADER_LEN).await {
                    Err(error) if error.is_outage() => return Err(error.into()),
                    header => header.unwrap_or_default(),
                };
                match pack_vault(&header) {
                    Ok(vault) if vaults.contains(&vault) => {
                        let pack = Object {
                            kind,
                            vault,
                            len,
                            hash: id.0,
                            at: 0,
                            index: None,
                        };
                        self.import_pack(from, pack).await
                    }
                    _ => Ok(()),
                }
            })
            .buffer_unordered(TRANSFERS);
        while imports.try_next().await?.is_some() {}
        Ok(())
    }

    async fn import_pack(&self, from: &dyn Store, pack: Object) -> Result<()> {
        let space = self.store.space().await?;
        // The catalog may share the disk, and must be able to register what was copied.
        if space.free < (2 * TRANSFERS * limits::PACK_MAX) as u64 {
            return Err(Error::refused(
                ErrorKind::NoSpace,
                "the primary store is full; add space, then repeat the takeover to resume",
            ));
        }
        match pack.read(from).await? {
            Content::Whole(bytes) => object::write(&*self.store, pack.kind, bytes).await,
            // The snapshots that need it are reported as incomplete.
            Content::Damaged(_) => {
                tracing::warn!(pack = %pack.name(), "skipping a corrupt pack during the import");
                Ok(())
            }
        }
    }
}
