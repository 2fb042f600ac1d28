//! Tidying: objects in the store that the catalog does not know any more, or never came to know.

use super::{
    Gc,
    unknown::{RootId, has_record, name},
};
use crate::{
    catalog::{CatalogView, Queries},
    error::Result,
};
use holdfast_core::{PackId, VaultId, limits};
use holdfast_repo::pack::{HEADER_LEN, pack_vault};
use holdfast_store::{Area, ObjectKind, ObjectName};
use std::collections::HashSet;

impl Gc {
    /// Removes roots that nobody needs, and that no session can commit any more.
    pub(super) async fn remove_roots(&self, dead: &[RootId]) -> Result<()> {
        let view = self.catalog.view();
        for root in dead {
            if has_record(&view, root.1)? {
                tracing::error!(root = %root.1, "keeping a root that was considered unused but is in the catalog");
                continue;
            }
            let name = name(root);
            tracing::info!(%name, "removing an unused root");
            self.store.delete(&name).await?;
        }
        Ok(())
    }

    /// Removes files of deleted packs, and what interrupted uploads left. No session is open meanwhile, so nothing here is still to
    /// be registered. Of vaults that were `left_alone`, packs that were never registered stay: they may hold what was missing there.
    /// Beside backups those of deleted packs alone go: their names never come back.
    pub(super) async fn tidy(
        &self,
        view: &CatalogView,
        left_alone: &HashSet<VaultId>,
        is_beside: bool,
    ) -> Result<()> {
        let mut after = None;
        loop {
            let page = self
                .store
                .list(Area::Packs, after.as_ref(), limits::LIST_PAGE)
                .await?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.name.clone());
            for listed in page {
                if let Some(ObjectKind::Pack(id)) = listed.name.kind()
                    && if is_beside {
                        view.pack_deleted_at(id)?.is_some() && !view.pack_exists(id)?
                    } else {
                        self.is_refuse(view, id, left_alone).await?
                    }
                {
                    tracing::info!(name = %listed.name, "removing an unreferenced pack");
                    self.store.delete(&listed.name).await?;
                }
            }
        }
    }

    async fn is_refuse(&self, view: &CatalogView, id: PackId, left_alone: &HashSet<VaultId>) -> Result<bool> {
        if view.pack_exists(id)? {
            return Ok(false);
        }
        if view.pack_deleted_at(id)?.is_some() {
            return Ok(true);
        }
        // Never registered: the upload broke off between the disk and the catalog. Every root of a vault that was collected
        // found all that it needs in registered packs. A pack of a vault that this catalog does not know is another cluster's.
        let Ok(header) = self.store.get_range(&ObjectName::pack(&id), 0, HEADER_LEN).await else {
            return Ok(false);
        };
        match pack_vault(&header) {
            Ok(vault) => Ok(!left_alone.contains(&vault) && view.vault(vault)?.is_some()),
            Err(_) => Ok(false),
        }
    }
}
