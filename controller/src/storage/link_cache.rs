//! Reads root objects and node headers through local copies, so that garbage collection requests each of them from a
//! bucket only once.
//!
//! A copy is trusted no more than the store. A root object must have the hash in the catalog, and a header its own
//! checksum and the expected ID. Any other copy is read from the store again.

use super::objects::{read_root, reads_at_once};
use crate::{
    catalog::RootSummary,
    error::Result,
    index::{CacheKey, ChunkIndex, Location},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_core::{ChunkId, VaultId};
use holdfast_repo::{BlobHeader, Root};
use holdfast_store::{Store, read_places};
use std::sync::Arc;

/// The copies of one store. A directory has none.
#[derive(Clone, Copy)]
pub(super) struct LinkCache<'a> {
    pub store: &'a dyn Store,
    pub index: &'a Arc<ChunkIndex>,
}

/// The result of reading a root object.
pub(super) struct ReadRoot {
    pub bytes: Result<Bytes>,
    pub was_cached: bool,
}

impl LinkCache<'_> {
    pub fn is_enabled(self) -> bool {
        self.store.directory().is_none()
    }

    /// Reads root objects, and checks them against the catalog.
    pub async fn roots(self, vault: VaultId, roots: &[RootSummary]) -> Result<Vec<ReadRoot>> {
        let cached = self
            .load(roots.iter().map(|root| CacheKey::Root(root.id)).collect())
            .await?;
        let wanted: Vec<_> = roots.iter().copied().zip(cached).collect();
        let reads = stream::iter(wanted).map(|(root, cached)| async move {
            match cached.filter(|bytes| Root::hash(bytes) == root.hash) {
                Some(bytes) => ReadRoot {
                    bytes: Ok(bytes),
                    was_cached: true,
                },
                None => ReadRoot {
                    bytes: read_root(self.store, &vault, root.id, root.hash).await,
                    was_cached: false,
                },
            }
        });
        let read: Vec<ReadRoot> = reads.buffered(reads_at_once(self.store)).collect().await;
        let mut copies = Vec::new();
        for (root, read) in roots.iter().zip(&read) {
            if let (Ok(bytes), false) = (&read.bytes, read.was_cached) {
                copies.push((CacheKey::Root(root.id), bytes.clone()));
            }
        }
        self.save(copies).await?;
        Ok(read)
    }

    /// Like [`read_places`], for the headers of nodes. `ids` has the expected ID for each location.
    pub async fn headers(self, locations: &[Location], ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        let key = |location: &Location| CacheKey::Node(location.pack, location.offset);
        let mut headers = self.load(locations.iter().map(key).collect()).await?;
        let (mut positions, mut uncached) = (Vec::new(), Vec::new());
        for (position, header) in headers.iter().enumerate() {
            if header
                .as_ref()
                .is_none_or(|bytes| !BlobHeader::decode(bytes).is_ok_and(|header| header.id == ids[position]))
            {
                positions.push(position);
                uncached.push(locations[position]);
            }
        }
        let mut copies = Vec::new();
        for (position, read) in positions
            .into_iter()
            .zip(read_places(self.store, &uncached).await?)
        {
            if self.is_enabled()
                && let Some(bytes) = &read
                && let Ok(header) = BlobHeader::decode(bytes)
            {
                copies.push((key(&locations[position]), bytes.slice(..header.encoded_len())));
            }
            headers[position] = read;
        }
        self.save(copies).await?;
        Ok(headers)
    }

    async fn load(self, keys: Vec<CacheKey>) -> Result<Vec<Option<Bytes>>> {
        if !self.is_enabled() {
            return Ok(vec![None; keys.len()]);
        }
        let copies = self.index.blocking(move |index| index.cached(&keys)).await?;
        Ok(copies.into_iter().map(|copy| copy.map(Bytes::from)).collect())
    }

    async fn save(self, copies: Vec<(CacheKey, Bytes)>) -> Result<()> {
        if !self.is_enabled() || copies.is_empty() {
            return Ok(());
        }
        self.index.blocking(move |index| index.cache(&copies)).await
    }
}
