//! Copies the snapshots that only a secondary store has into the primary store, so that a takeover can add them to the
//! catalog.
//!
//! Roots are copied before their packs are registered. After an interruption, these roots block garbage collection in
//! their vault until the takeover is repeated. Collection would otherwise delete the packs permanently.

use super::{
    Gc, GenuineRoot,
    reimport::StoredRoot,
    unknown::{RootId, has_record, root_name},
};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    storage::objects::{self, Content, Object},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{VaultId, limits};
use holdfast_repo::{
    Root, RootClear,
    pack::{HEADER_LEN, pack_vault},
};
use holdfast_store::{ObjectKind, Store};
use std::collections::HashSet;

/// Maximum number of packs in memory at a time.
const CONCURRENT_TRANSFERS: usize = 4;

impl Gc {
    /// Reads from the secondary store `from` those of `roots` that the catalog has never recorded.
    pub(super) async fn find_importable<'t>(
        &self,
        from: &dyn Store,
        roots: &'t [GenuineRoot],
    ) -> Result<Vec<(StoredRoot, &'t GenuineRoot)>> {
        let (view, mut wanted) = (self.catalog.view(), Vec::new());
        let mut unknown = Vec::new();
        for genuine in roots {
            if !has_record(&view, genuine.id)? && view.root_forgotten_at(genuine.id)?.is_none() {
                unknown.push(((genuine.vault, genuine.id), genuine));
            }
        }
        let mut reads = objects::read_roots(from, unknown);
        while let Some((genuine, bytes)) = reads.next().await {
            let bytes = bytes?;
            if Root::hash(&bytes) == genuine.hash {
                let found = StoredRoot {
                    root: RootClear::decode(&bytes)?,
                    hash: genuine.hash,
                    len: bytes.len() as u64,
                };
                wanted.push((found, genuine));
            }
        }
        Ok(wanted)
    }

    /// Copies the unknown packs of the roots' vaults, then the roots. Returns the roots that the primary store lacked.
    /// The caller blocks sessions and collections until the packs are registered.
    pub(super) async fn import(&self, from: &dyn Store, wanted: &[&StoredRoot]) -> Result<HashSet<RootId>> {
        let mut copied = HashSet::new();
        if wanted.is_empty() {
            return Ok(copied);
        }
        self.import_packs(from, &wanted.iter().map(|found| found.root.vault).collect())
            .await?;
        let roots: Vec<_> = wanted
            .iter()
            .map(|found| ((found.root.vault, found.root.snapshot), found.hash))
            .collect();
        let mut copies = stream::iter(roots)
            .map(|(id, hash)| async move {
                let bytes = from.get(&root_name(&id), limits::ROOT_MAX).await?;
                if Root::hash(&bytes) != hash || self.store.head(&root_name(&id)).await?.is_some() {
                    return Ok(None);
                }
                self.store.put(&root_name(&id), bytes).await.map(|_| Some(id))
            })
            .buffered(objects::reads_at_once(from));
        while let Some(id) = copies.try_next().await? {
            copied.extend(id);
        }
        Ok(copied)
    }

    /// Removes from the primary store the roots that the catalog did not accept: those that this attempt copied, and
    /// incomplete ones that an earlier attempt left. They would block garbage collection in their vault. The secondary
    /// store still has them.
    pub(super) async fn remove_refused(
        &self,
        wanted: &[&StoredRoot],
        copied: &HashSet<RootId>,
    ) -> Result<()> {
        let view = self.catalog.read().await?;
        for StoredRoot { root, .. } in wanted {
            let id = (root.vault, root.snapshot);
            if !has_record(&view, root.snapshot)?
                && (copied.contains(&id)
                    || (view.vault(root.vault)?.is_some() && !self.is_complete(root, None).await?))
            {
                self.store.delete(&root_name(&id)).await?;
            }
        }
        Ok(())
    }

    async fn import_packs(&self, from: &dyn Store, vaults: &HashSet<VaultId>) -> Result<()> {
        let (view, present, mut packs) = (
            self.catalog.view(),
            objects::list(&*self.store).await?,
            Vec::new(),
        );
        for (kind, len) in objects::list(from).await? {
            if let ObjectKind::Pack(id) = kind
                && present.get(&kind) != Some(&len)
                && !view.pack_exists(id)?
                && view.pack_deleted_at(id)?.is_none()
            {
                packs.push((id, len));
            }
        }
        let (total, mut count) = (packs.len(), 0);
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
            .buffer_unordered(CONCURRENT_TRANSFERS);
        while imports.try_next().await?.is_some() {
            count += 1;
            self.report_progress(format!("copied {count} of {total} packs"));
        }
        Ok(())
    }

    async fn import_pack(&self, from: &dyn Store, pack: Object) -> Result<()> {
        let space = self.store.space().await?;
        // Leave free space, because the catalog may share the disk and must still be able to register the copied packs.
        if space.free < (2 * CONCURRENT_TRANSFERS * limits::PACK_MAX) as u64 {
            return Err(Error::no_space(
                "the primary store is full; add space, then repeat the takeover to resume",
            ));
        }
        match pack.read(from).await? {
            Content::Intact(bytes) => objects::write(&*self.store, pack.kind, bytes).await,
            // The snapshots that need it are reported as incomplete.
            Content::Damaged(_) => {
                tracing::warn!(pack = %pack.name(), "skipping a corrupt pack during the import");
                Ok(())
            }
        }
    }
}
