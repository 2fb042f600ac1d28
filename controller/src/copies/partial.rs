//! The catalog's copy for a further store: it names only the snapshots and packs of the vaults that are placed there.

use super::{CHECK_EVERY, CatalogCopy, Copies, Fingerprint, tag};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    raft::Catalog,
};
use bytes::Bytes;
use holdfast_core::VaultId;
use holdfast_store::Store;
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

/// Remembers the last copy that one store got.
#[derive(Default)]
pub(crate) struct PartialCopies {
    last: Option<(Version, Instant)>,
}

/// A copy that waits until the store has all that it names.
pub(crate) struct Prepared {
    version: Version,
    bytes: Bytes,
}

struct Version {
    of: Fingerprint,
    vaults: BTreeSet<VaultId>,
    occasion: (u64, Option<u64>),
}

impl PartialCopies {
    /// A copy of the catalog as it is now, if one is due. Another `occasion` than last time makes it so.
    pub async fn prepare(
        &self,
        catalog: &Catalog,
        vaults: &BTreeSet<VaultId>,
        occasion: (u64, Option<u64>),
    ) -> Result<Option<Prepared>> {
        let (view, now, none) = (catalog.view(), catalog.now(), Fingerprint::default());
        let of = Fingerprint::of(&view, self.last.as_ref().map_or(&none, |(last, _)| &last.of))?;
        if let Some((last, at)) = &self.last
            && (last.of.urgent, &last.vaults, last.occasion) == (of.urgent, vaults, occasion)
            && (last.of == of || at.elapsed() < CHECK_EVERY)
        {
            return Ok(None);
        }
        let version = Version {
            of,
            vaults: vaults.clone(),
            occasion,
        };
        let prepared = tokio::task::spawn_blocking(move || {
            let bytes = CatalogCopy::of(&view, now)?
                .only(&view, &version.vaults)?
                .seal()?
                .into();
            Ok(Some(Prepared { version, bytes }))
        });
        prepared
            .await
            .map_err(|error| Error::Internal(error.to_string()))?
    }

    pub async fn write(&mut self, catalog: &Catalog, store: &Arc<dyn Store>, copy: Prepared) -> Result<()> {
        let Some(meta) = catalog.view().meta()? else {
            return Ok(());
        };
        let copies = Copies::new(catalog.clone(), Arc::clone(store));
        copies.put_twice(tag(&meta), copy.bytes).await?;
        let is_new_occasion = self
            .last
            .as_ref()
            .is_none_or(|(last, _)| last.occasion != copy.version.occasion);
        copies.remove_old(tag(&meta), is_new_occasion).await?;
        self.last = Some((copy.version, Instant::now()));
        Ok(())
    }
}
