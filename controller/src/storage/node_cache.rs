//! Keeps packs of tree nodes in memory during one commit check. The check reads a tree level by level, and in a bucket
//! each step would otherwise wait for another round trip.

use crate::{error::Result, index::Location};
use bytes::Bytes;
use holdfast_core::PackId;
use holdfast_store::{ObjectName, Store, read_places};
use std::collections::HashMap;
use tokio::sync::{Semaphore, SemaphorePermit};

/// A pack is downloaded once this many of its nodes were needed. A small change of a tree stays below that.
const NODES_BEFORE_DOWNLOAD: usize = 32;
/// Maximum length of a cached pack. Agents close packs of nodes at 4 MiB.
const PACK_LEN_MAX: usize = 6 << 20;
/// Limits the packs that all checks together keep. Further packs are read by range.
static SLOTS: Semaphore = Semaphore::const_new(4);

#[derive(Default)]
pub(super) struct NodeCache {
    packs: HashMap<PackId, (Bytes, SemaphorePermit<'static>)>,
    /// The number of nodes that were needed from each pack.
    needed: HashMap<PackId, usize>,
}

impl NodeCache {
    /// Like [`read_places`].
    pub async fn read(&mut self, store: &dyn Store, locations: &[Location]) -> Result<Vec<Option<Bytes>>> {
        if store.directory().is_some() {
            return Ok(read_places(store, locations).await?);
        }
        for location in locations {
            let needed = self.needed.entry(location.pack).or_default();
            *needed += 1;
            // If the download fails, the reads by range report the cause.
            if *needed == NODES_BEFORE_DOWNLOAD
                && let Ok(slot) = SLOTS.try_acquire()
                && let Ok(bytes) = store.get(&ObjectName::pack(&location.pack), PACK_LEN_MAX).await
            {
                self.packs.insert(location.pack, (bytes, slot));
            }
        }
        let uncached: Vec<Location> = locations
            .iter()
            .filter(|location| self.get(location).is_none())
            .copied()
            .collect();
        let mut read = read_places(store, &uncached).await?.into_iter();
        let blobs = locations
            .iter()
            .map(|location| self.get(location).or_else(|| read.next().flatten()));
        Ok(blobs.collect())
    }

    fn get(&self, location: &Location) -> Option<Bytes> {
        let (bytes, _) = self.packs.get(&location.pack)?;
        let range = location.offset as usize..location.offset as usize + location.len as usize;
        (range.end <= bytes.len()).then(|| bytes.slice(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::StoreId;
    use holdfast_store::MemStore;

    #[tokio::test]
    async fn cached_and_uncached_nodes_are_returned_in_order() {
        let store = MemStore::new(StoreId([1; 16]), 1 << 20);
        for pack in [1, 2] {
            let bytes: Bytes = (0..100).map(|offset| offset + pack).collect();
            store
                .put(&ObjectName::pack(&PackId([pack; 32])), bytes)
                .await
                .unwrap();
        }
        let at = |pack, offset| Location {
            pack: PackId([pack; 32]),
            offset,
            len: 1,
        };
        let mut locations: Vec<_> = (0..40).map(|offset| at(1, offset)).collect();
        locations.splice(5..5, [at(2, 7), at(3, 0), at(1, 100), at(2, 0)]);
        let read = NodeCache::default().read(&store, &locations).await.unwrap();
        assert_eq!(read, read_places(&store, &locations).await.unwrap());
        assert_eq!(read.iter().flatten().count(), 42);
    }
}
