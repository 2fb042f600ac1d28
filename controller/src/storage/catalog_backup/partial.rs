//! Catalog backups for a secondary store. They list only the snapshots and packs of the vaults that are copied to that
//! store.

use super::{
    CatalogBackupWriter, CatalogCopy, catalog_tag, rate_limit::RateLimit, records::PartialFingerprint,
};
use crate::{
    blocking::blocking, catalog::Queries as _, error::Result, raft::Catalog, storage::objects::empty_if_lost,
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, HasKind as _, UnixMillis, VaultId};
use holdfast_net::catalog_copy::{self, COPY_MAX};
use holdfast_store::{ObjectName, Store};
use std::{collections::BTreeSet, sync::Arc};

/// Maximum delay of a backup if only packs and WAL have changed.
const ROUTINE_INTERVAL_MS: u64 = 3600 * 1000;

/// Tracks the last catalog backup that was written to one secondary store.
pub(crate) struct PartialCatalogBackups {
    is_rate_limited: bool,
    rate_limit: RateLimit,
    /// The earliest time of the next attempt, after a backup was too large.
    postponed_until: UnixMillis,
    last: Option<LastBackup>,
    /// Whether older backups must be checked for corruption, because they have not been read in this epoch.
    must_check_old: bool,
}

struct LastBackup {
    version: Version,
    at: UnixMillis,
    names: Vec<ObjectName>,
}

/// A backup that is held back until the store has every object that it lists.
pub(crate) struct PreparedBackup {
    version: Version,
    bytes: Bytes,
}

/// The state from which a backup was made.
struct Version {
    fingerprint: PartialFingerprint,
    /// The secondary store's epoch, a counter that advances when its last listing can no longer be trusted. It is
    /// unrelated to a key epoch.
    epoch: u64,
    /// Identifies the last deletion in the catalog; `None` during a garbage collection.
    last_deletion: Option<u64>,
}

impl PartialCatalogBackups {
    pub fn new(is_rate_limited: bool) -> Self {
        Self {
            is_rate_limited,
            rate_limit: RateLimit::default(),
            postponed_until: 0,
            last: None,
            must_check_old: true,
        }
    }

    /// Reads the last backup back once in each epoch. If it is lost or corrupt, a new one becomes due.
    pub async fn check(&mut self, store: &Arc<dyn Store>, epoch: u64) -> Result<()> {
        let Some(last) = self.last.as_mut().filter(|last| last.version.epoch != epoch) else {
            return Ok(());
        };
        let mut is_intact = true;
        for name in &last.names {
            is_intact &= catalog_copy::is_whole(&empty_if_lost(store.get(name, COPY_MAX).await)?);
        }
        last.version.epoch = epoch;
        self.must_check_old = true;
        if !is_intact {
            self.last = None;
        }
        Ok(())
    }

    /// Returns when the next backup is due (0 means at once), or `None` while the last one is current.
    pub async fn due_at(
        &self,
        catalog: &Catalog,
        vaults: &BTreeSet<VaultId>,
        last_deletion: Option<u64>,
    ) -> Result<Option<UnixMillis>> {
        if catalog.now() < self.postponed_until {
            return Ok(Some(self.postponed_until));
        }
        let Some(last) = &self.last else {
            return Ok(Some(0));
        };
        let (view, vaults) = (catalog.view(), vaults.clone());
        let current = blocking(move || PartialFingerprint::of(&view, &vaults)).await?;
        let previous = &last.version.fingerprint;
        // The last backup may list objects that are about to be deleted from the store.
        let has_new_deletions = last_deletion.is_some() && last_deletion != last.version.last_deletion;
        Ok(if current == *previous {
            None
        } else if current.settings != previous.settings || has_new_deletions {
            Some(0)
        } else if current.snapshots != previous.snapshots {
            Some(self.rate_limit.next_at())
        } else {
            Some(last.at + ROUTINE_INTERVAL_MS)
        })
    }

    /// Creates a backup of the current catalog, restricted to `vaults`. Returns `None` if it is too large, which must
    /// not stop the copying of data. The primary store's backup is at least as large, and `status` reports its failure.
    pub async fn prepare(
        &mut self,
        catalog: &Catalog,
        vaults: &BTreeSet<VaultId>,
        epoch: u64,
        last_deletion: Option<u64>,
    ) -> Result<Option<PreparedBackup>> {
        let (view, now, vaults) = (catalog.view(), catalog.now(), vaults.clone());
        let prepared = blocking(move || {
            let fingerprint = PartialFingerprint::of(&view, &vaults)?;
            let bytes = CatalogCopy::of(&view, now)?
                .restrict_to(&view, &vaults)?
                .seal()?
                .into();
            let version = Version {
                fingerprint,
                epoch,
                last_deletion,
            };
            Ok(PreparedBackup { version, bytes })
        });
        match prepared.await {
            Err(error) if error.kind() == ErrorKind::TooLarge => {
                tracing::warn!(%error, "cannot create the catalog backup of a secondary store");
                self.postponed_until = now + ROUTINE_INTERVAL_MS;
                Ok(None)
            }
            prepared => prepared.map(Some),
        }
    }

    /// Writes a prepared backup to the store, and counts it against the rate limit.
    pub async fn write(
        &mut self,
        catalog: &Catalog,
        store: &Arc<dyn Store>,
        backup: PreparedBackup,
    ) -> Result<()> {
        let Some(meta) = catalog.view().meta()? else {
            return Ok(());
        };
        let writer = CatalogBackupWriter::new(catalog.clone(), Arc::clone(store));
        let (names, at) = (
            writer
                .put_twice(catalog_tag(&catalog.view(), &meta)?, backup.bytes)
                .await?,
            catalog.now(),
        );
        if self.is_rate_limited {
            self.rate_limit.count(at);
        }
        let version = backup.version;
        self.last = Some(LastBackup { version, at, names });
        Ok(())
    }

    /// Removes older backups. This is separate from [`Self::write`], so that a store that refuses deletions does not
    /// receive the same backup again.
    pub async fn remove_old(&mut self, catalog: &Catalog, store: &Arc<dyn Store>) -> Result<()> {
        let Some(meta) = catalog.view().meta()? else {
            return Ok(());
        };
        CatalogBackupWriter::new(catalog.clone(), Arc::clone(store))
            .remove_old(
                catalog_tag(&catalog.view(), &meta)?,
                std::mem::take(&mut self.must_check_old),
            )
            .await
    }
}
