//! Wraps the active member's store for its services: an unreadable object is fetched from another member and written
//! back.

use super::local_copy::LocalCopy;
use crate::storage::objects::{Content, Object};
use bytes::Bytes;
use holdfast_core::StoreId;
use holdfast_store::{Area, Listed, ObjectName, Space, Store, StoreError, Upload};
use std::{path::Path, sync::Arc};

pub(crate) struct HealingStore {
    copy: Arc<LocalCopy>,
    /// Many readers may hit the same corrupt pack at once, and only one of them should fetch it.
    healing: crate::storage::objects::Locks,
}

impl HealingStore {
    pub(crate) fn new(copy: Arc<LocalCopy>) -> Self {
        Self {
            copy,
            healing: Default::default(),
        }
    }

    /// Returns the verified bytes of a registered object, repairing it if necessary, and whether the local store now
    /// has them.
    async fn read_or_repair(&self, name: &ObjectName) -> Option<(Bytes, bool)> {
        if !self.copy.peers.is_clustered() {
            return None;
        }
        let object = Object::find(&self.copy.view, name.kind()?).ok()??;
        let _guard = self.healing.lock(&object).await;
        let is_pending = self.copy.pending_root(object.kind).ok()?.is_some();
        if let Ok(Content::Intact(bytes)) = object.read(&*self.copy.store).await {
            return Some((bytes, true));
        }
        let bytes = self.copy.fetch(object).await.ok()??;
        let restored = self.copy.restore(object.kind, bytes.clone()).await;
        match &restored {
            // Not a repair: the root had not been written yet, or the object has been deleted since.
            Ok(()) if is_pending || matches!(Object::find(&self.copy.view, object.kind), Ok(None)) => {}
            Ok(()) => {
                self.copy.state.lock().repaired += 1;
                tracing::warn!(object = %name, "repaired a missing or corrupt object from another member");
            }
            Err(error) => {
                tracing::warn!(object = %name, %error, "cannot repair an object; reading it from another member")
            }
        }
        Some((bytes, restored.is_ok()))
    }
}

#[async_trait::async_trait]
impl Store for HealingStore {
    fn id(&self) -> StoreId {
        self.copy.store.id()
    }

    fn directory(&self) -> Option<&Path> {
        self.copy.store.directory()
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes, StoreError> {
        match self.read_or_repair(name).await {
            Some((bytes, _)) if bytes.len() <= max => Ok(bytes),
            _ => self.copy.store.get(name, max).await,
        }
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes, StoreError> {
        let local = self.copy.store.get_range(name, offset, len).await;
        if local.is_err()
            && let Some((bytes, _)) = self.read_or_repair(name).await
            && let Some(range) = usize::try_from(offset)
                .ok()
                .and_then(|start| bytes.get(start..)?.get(..len))
        {
            return Ok(Bytes::copy_from_slice(range));
        }
        local
    }

    async fn heal(&self, name: &ObjectName) -> bool {
        self.read_or_repair(name)
            .await
            .is_some_and(|(_, is_stored)| is_stored)
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>, StoreError> {
        match self.copy.store.head(name).await? {
            None if self.heal(name).await => self.copy.store.head(name).await,
            len => Ok(len),
        }
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>, StoreError> {
        self.copy.store.begin_upload().await
    }

    async fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        self.copy.store.delete(name).await
    }

    async fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.copy.store.list(area, after, limit).await
    }

    async fn space(&self) -> Result<Space, StoreError> {
        self.copy.store.space().await
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        self.copy.store.strays(limit).await
    }
}
