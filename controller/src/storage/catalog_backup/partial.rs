//! The catalog's copy for a secondary store: it names only the snapshots and packs of the vaults that are placed there.

use super::{CatalogCopy, Copies, records::PartialFingerprint, tag};
use crate::{blocking::blocking, catalog::Queries as _, error::Result, raft::Catalog};
use bytes::Bytes;
use holdfast_core::{UnixMillis, VaultId};
use holdfast_net::catalog_copy::{self, COPY_MAX};
use holdfast_store::{ObjectName, Store};
use std::{collections::BTreeSet, sync::Arc};

/// Longest delay of a copy that differs only in packs and WAL.
const ROUTINE_INTERVAL_MS: u64 = 3600 * 1000;
/// New snapshots cause one copy in a bucket per interval, after a burst of this many.
const SNAPSHOT_INTERVAL_MS: u64 = 15 * 60 * 1000;
const SNAPSHOT_BURST: u64 = 4;

/// The store's epoch, and the last deletion in the catalog. The latter is none during a garbage collection.
type Occasion = (u64, Option<u64>);

/// Remembers the last copy that one store got.
pub(crate) struct PartialCopies {
    is_rate_limited: bool,
    /// The rate limit is used up until then.
    limited_until: UnixMillis,
    last: Option<Written>,
    /// Older copies were not read in this epoch, and may be corrupt.
    checks_old: bool,
}

struct Written {
    version: Version,
    at: UnixMillis,
    names: Vec<ObjectName>,
}

/// A copy that waits until the store has all that it names.
pub(crate) struct Prepared {
    version: Version,
    bytes: Bytes,
}

struct Version {
    of: PartialFingerprint,
    occasion: Occasion,
}

impl PartialCopies {
    pub fn new(is_rate_limited: bool) -> Self {
        Self {
            is_rate_limited,
            limited_until: 0,
            last: None,
            checks_old: true,
        }
    }

    /// Reads the last copy back once in each epoch. If it is lost or corrupt, a new one is due.
    pub async fn check(&mut self, store: &Arc<dyn Store>, epoch: u64) {
        let Some(last) = self.last.as_mut().filter(|last| last.version.occasion.0 != epoch) else {
            return;
        };
        let mut is_intact = true;
        for name in &last.names {
            let bytes = store.get(name, COPY_MAX).await;
            is_intact &= bytes.is_ok_and(|bytes| catalog_copy::is_whole(&bytes));
        }
        last.version.occasion.0 = epoch;
        self.checks_old = true;
        if !is_intact {
            self.last = None;
        }
    }

    /// When the next copy is due; none while the last one is current.
    pub async fn due_at(
        &self,
        catalog: &Catalog,
        vaults: &BTreeSet<VaultId>,
        (_, deletion): Occasion,
    ) -> Result<Option<UnixMillis>> {
        let Some(last) = &self.last else {
            return Ok(Some(0));
        };
        let (view, vaults) = (catalog.view(), vaults.clone());
        let (now, before) = (
            blocking(move || PartialFingerprint::of(&view, &vaults)).await?,
            &last.version.of,
        );
        // The last copy may name what is about to be deleted from the store.
        let is_pruned = deletion.is_some() && deletion != last.version.occasion.1;
        Ok(if now == *before {
            None
        } else if now.settings != before.settings || is_pruned {
            Some(0)
        } else if now.snapshots != before.snapshots {
            Some(
                self.limited_until
                    .saturating_sub((SNAPSHOT_BURST - 1) * SNAPSHOT_INTERVAL_MS),
            )
        } else {
            Some(last.at + ROUTINE_INTERVAL_MS)
        })
    }

    /// A copy of the catalog as it is now.
    pub async fn prepare(
        catalog: &Catalog,
        vaults: &BTreeSet<VaultId>,
        occasion: Occasion,
    ) -> Result<Prepared> {
        let (view, now, vaults) = (catalog.view(), catalog.now(), vaults.clone());
        blocking(move || {
            let of = PartialFingerprint::of(&view, &vaults)?;
            let bytes = CatalogCopy::of(&view, now)?.only(&view, &vaults)?.seal()?.into();
            let version = Version { of, occasion };
            Ok(Prepared { version, bytes })
        })
        .await
    }

    pub async fn write(&mut self, catalog: &Catalog, store: &Arc<dyn Store>, copy: Prepared) -> Result<()> {
        let Some(meta) = catalog.view().meta()? else {
            return Ok(());
        };
        let copies = Copies::new(catalog.clone(), Arc::clone(store));
        let (names, at) = (copies.put_twice(tag(&meta), copy.bytes).await?, catalog.now());
        if self.is_rate_limited {
            self.limited_until = (self.limited_until.max(at) + SNAPSHOT_INTERVAL_MS)
                .min(at + SNAPSHOT_BURST * SNAPSHOT_INTERVAL_MS);
        }
        let version = copy.version;
        self.last = Some(Written { version, at, names });
        Ok(())
    }

    /// Separate from [`Self::write`], so that a store which refuses deletions does not receive the same copy again.
    pub async fn remove_old(&mut self, catalog: &Catalog, store: &Arc<dyn Store>) -> Result<()> {
        let Some(meta) = catalog.view().meta()? else {
            return Ok(());
        };
        Copies::new(catalog.clone(), Arc::clone(store))
            .remove_old(tag(&meta), std::mem::take(&mut self.checks_old))
            .await
    }
}
