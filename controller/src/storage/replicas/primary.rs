//! The primary store as the rest of the controller sees it. An object that cannot be read there is read from a
//! secondary store and repaired. Listings and lengths always come from the primary store itself. Without secondary
//! stores, every call is passed through.

use super::{StoreSet, objects::Object};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::StoreId;
use holdfast_store::{Area, Listed, ObjectName, Space, Store, StoreError, Upload};
use std::{path::Path, sync::Arc};

/// A `Store` that wraps the primary store and falls back to secondary stores.
pub(super) struct PrimaryWithFallback(pub Arc<StoreSet>);

impl PrimaryWithFallback {
    /// Reads an intact copy of an object from any store. Returns `None` if that fails or there are no secondary stores.
    async fn read_intact(&self, name: &ObjectName) -> Option<Bytes> {
        if !self.0.has_replicas() {
            return None;
        }
        let object = Object::find(&self.0.catalog.view(), name.kind()?).ok()??;
        self.0.read_intact(object).await.ok()?
    }

    /// Reads a range from the secondary store that serves an object which could not be repaired.
    async fn read_bypassed(&self, name: &ObjectName, offset: u64, len: usize) -> Option<Bytes> {
        let replica = {
            let bypassed = self.0.bypassed.lock();
            if bypassed.is_empty() {
                return None;
            }
            Arc::clone(bypassed.get(&name.kind()?)?)
        };
        replica.open().await.ok()?.get_range(name, offset, len).await.ok()
    }
}

#[async_trait]
impl Store for PrimaryWithFallback {
    fn id(&self) -> StoreId {
        self.0.primary.id()
    }

    fn directory(&self) -> Option<&Path> {
        self.0.primary.directory()
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>, StoreError> {
        self.0.primary.begin_upload().await
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes, StoreError> {
        if let Some(bytes) = self.read_bypassed(name, offset, len).await {
            return Ok(bytes);
        }
        let error = match self.0.primary.get_range(name, offset, len).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let part = self.read_intact(name).await.and_then(|bytes| {
            let part = bytes.get(usize::try_from(offset).ok()?..)?.get(..len)?;
            Some(Bytes::copy_from_slice(part))
        });
        part.ok_or(error)
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes, StoreError> {
        match self.read_intact(name).await {
            Some(bytes) if bytes.len() <= max => Ok(bytes),
            _ => self.0.primary.get(name, max).await,
        }
    }

    async fn heal(&self, name: &ObjectName) -> bool {
        // A bypassed object counts as healed if one byte of it can be read from its secondary store.
        self.read_bypassed(name, 0, 1).await.is_some()
            || self.0.primary.heal(name).await
            || self.read_intact(name).await.is_some()
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>, StoreError> {
        self.0.primary.head(name).await
    }

    async fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.0.primary.list(area, after, limit).await
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        self.0.primary.strays(limit).await
    }

    async fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        self.0.primary.delete(name).await
    }

    async fn space(&self) -> Result<Space, StoreError> {
        self.0.primary.space().await
    }
}
