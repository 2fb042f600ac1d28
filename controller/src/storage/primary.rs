//! The primary store: this member's directory or the cluster's bucket, as the catalog specifies at the time of each
//! call. See `controller/PRIMARY-BUCKET.md`.
//!
//! **Architecture invariants.** A pack or root object is deleted from the bucket only after its tombstone is committed.
//! Only the holder of the greatest claim writes to the bucket.

mod bucket;
mod claims;
pub(crate) mod copy;
mod direct;
mod history;
mod spool;

pub(crate) use bucket::{Bucket, reason_of};
pub(crate) use claims::Rights;
pub(crate) use copy::Progress;

use crate::catalog::{
    CatalogView, Queries as _,
    primary::{PrimaryBucket, is_bucket},
};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::{SnapshotId, StoreId};
use holdfast_net::retry::Backoff;
use holdfast_store::{Area, Listed, ObjectKind, ObjectName, Space, Store, StoreError, Upload};
use std::{path::Path, sync::Arc, time::Duration};

/// How long one request of an agent waits for the bucket. The agent then repeats it.
const WAIT_MAX: Duration = Duration::from_secs(25);
const WAIT_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Passes each call to the store that is primary.
pub(crate) struct PrimaryStore {
    pub view: CatalogView,
    pub directory: Arc<dyn Store>,
    pub bucket: Bucket,
}

impl PrimaryStore {
    fn record(&self) -> Result<Option<PrimaryBucket>, StoreError> {
        PrimaryBucket::read(&self.view).map_err(catalog_failure)
    }

    fn current(&self) -> Result<&dyn Store, StoreError> {
        Ok(match self.record()? {
            Some(record) if record.phase.is_bucket() => &self.bucket,
            _ => &*self.directory,
        })
    }

    /// A committed root object that is still only in the catalog.
    fn pending_root(&self, name: &ObjectName) -> Result<Option<Bytes>, StoreError> {
        match name.kind() {
            Some(ObjectKind::Root(vault, id)) if self.record()?.is_some() => {
                let root = self.view.pending_root(id).map_err(catalog_failure)?;
                Ok(root
                    .filter(|root| root.vault == vault)
                    .map(|root| root.bytes.into()))
            }
            _ => Ok(None),
        }
    }
}

/// Waits while the primary store is a bucket that accepts no new backups.
pub(crate) async fn wait_for_bucket(view: &CatalogView, store: &dyn Store) -> crate::error::Result<()> {
    let mut backoff = Backoff::within(WAIT_MAX).at_most(WAIT_PAUSE_MAX);
    while is_bucket(view)?
        && let Err(error) = store.space().await
    {
        if !backoff.pause().await {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Waits until a committed root object is in the store, unless several members have it in their catalogs and keep
/// their own stores.
pub(crate) async fn wait_until_stored(view: &CatalogView, root: SnapshotId) -> crate::error::Result<()> {
    let mut backoff = Backoff::within(WAIT_MAX).at_most(WAIT_PAUSE_MAX);
    while view.pending_root(root)?.is_some() && (is_bucket(view)? || view.roster()?.is_none()) {
        if !backoff.pause().await {
            let text = "the backup cannot be written to the primary store; see `holdfastctl status`";
            return Err(crate::error::Error::Unavailable(text.into()));
        }
    }
    Ok(())
}

/// Reports a failure of the catalog as an outage, so that no object counts as damaged.
fn catalog_failure(error: crate::error::Error) -> StoreError {
    StoreError::Remote {
        location: "the location in the catalog".into(),
        reason: error.to_string(),
    }
}

#[async_trait]
impl Store for PrimaryStore {
    fn id(&self) -> StoreId {
        self.current().map_or_else(|_| self.directory.id(), Store::id)
    }

    fn directory(&self) -> Option<&Path> {
        self.current().ok()?.directory()
    }

    async fn put(&self, name: &ObjectName, body: Bytes) -> Result<holdfast_store::Finished, StoreError> {
        self.current()?.put(name, body).await
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>, StoreError> {
        self.current()?.begin_upload().await
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes, StoreError> {
        self.current()?.get_range(name, offset, len).await
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes, StoreError> {
        match self.pending_root(name)? {
            Some(root) if root.len() <= max => Ok(root),
            _ => self.current()?.get(name, max).await,
        }
    }

    async fn heal(&self, name: &ObjectName) -> bool {
        match self.current() {
            Ok(store) => store.heal(name).await,
            Err(_) => false,
        }
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>, StoreError> {
        match self.pending_root(name)? {
            Some(root) => Ok(Some(root.len() as u64)),
            None => self.current()?.head(name).await,
        }
    }

    async fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.current()?.list(area, after, limit).await
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        self.current()?.strays(limit).await
    }

    async fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        self.current()?.delete(name).await
    }

    async fn space(&self) -> Result<Space, StoreError> {
        self.current()?.space().await
    }
}
