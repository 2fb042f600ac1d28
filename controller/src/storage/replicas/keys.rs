//! Reads and writes the key objects of all stores during a key rotation.

use super::{StoreSet, transfer::Transfer};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    storage::catalog_backup::{check_key_objects, key_objects_in},
};
use bytes::Bytes;
use futures::future::join_all;
use holdfast_core::VaultId;
use std::time::Duration;

/// How long a rotation waits for a secondary store.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

impl StoreSet {
    /// The vault's key objects in the primary store and in all secondary stores that can be read.
    pub(crate) async fn stored_keys(&self, vault: VaultId) -> Result<Vec<Bytes>> {
        let reads = self.replicas().into_iter().map(|replica| {
            with_timeout(async move {
                let store = replica.open().await?;
                key_objects_in(&*store).await
            })
        });
        let mut stores: Vec<_> = join_all(reads).await.into_iter().flatten().collect();
        stores.push(key_objects_in(&*self.primary).await?);
        let vault_keys = stores.into_iter().filter_map(|mut store| store.remove(&vault));
        Ok(vault_keys.flat_map(|objects| objects.into_values()).collect())
    }

    /// Copies the key objects to all secondary stores now, and reads back those of `vault`. Returns the stores that
    /// failed, with the reason. Those stores remain restorable, because every transfer copies keys before data.
    pub(crate) async fn copy_keys(&self, vault: VaultId) -> Result<Vec<(String, String)>> {
        let wanted = &self.catalog.view().key_objects(vault)?;
        let copies = self.replicas().into_iter().map(|replica| async move {
            let copied = with_timeout(async {
                let transfer = Transfer::begin(self, &replica).await?;
                transfer.copy_keys().await?;
                check_key_objects(&*transfer.store, vault, wanted).await
            });
            let error = copied.await.err()?;
            Some((replica.document.name.to_string(), error.to_string()))
        });
        Ok(join_all(copies).await.into_iter().flatten().collect())
    }
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(STORE_TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(Error::Unavailable("the store is not responding".into())))
}
