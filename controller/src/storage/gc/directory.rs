//! Reads the pack directories from which a collection decides what to discard.
//!
//! **Architecture invariant.** A directory has no checksum of its own, so a changed bit in a chunk ID would make a live
//! blob look dead. A blob is therefore discarded only if the directory and the index agree on its ID, or the hash of
//! the whole pack was verified.

use super::{Gc, mark::LiveSet};
use crate::{
    blocking::blocking,
    catalog::Queries as _,
    error::{Error, Result},
    index::{Location, sync},
};
use holdfast_core::{ChunkId, PackId, VaultId, limits};
use holdfast_repo::PackDirectory;
use holdfast_store::ObjectName;

impl Gc {
    /// Reads a pack's directory. A damaged pack is repaired from another store, or else queued for verification, so
    /// that it does not also stop the next collection.
    pub(super) async fn read_directory(
        &self,
        id: PackId,
        vault: VaultId,
        len: u64,
        live: &LiveSet,
    ) -> Result<PackDirectory> {
        let read = || sync::read_directory(&*self.store, id, vault, len);
        let directory = match read().await {
            Err(Error::Store(error)) if error.is_outage() => return Err(error.into()),
            Err(_) if self.store.heal(&ObjectName::pack(&id)).await => read().await,
            result => result,
        };
        let directory = directory.map_err(|error| self.suspect(id, error))?;
        let mut dead = sync::indexed(id, vault, &directory);
        dead.blobs.retain(|(id, ..)| !live.has(id));
        if self.index.blocking(move |index| index.has_blobs(&dead)).await? {
            return Ok(directory);
        }
        let verified = self.read_verified_directory(id, vault).await;
        verified.map_err(|error| self.suspect(id, error))
    }

    /// Locates a live chunk that the index lacks because it was built from a directory with a changed bit.
    pub(super) async fn locate_misindexed(&self, vault: VaultId, id: ChunkId) -> Result<Vec<Location>> {
        let packs = self
            .index
            .blocking(move |index| index.packs_with_similar_id(vault, id));
        for pack in packs.await? {
            if let Some(pack) = self.catalog.view().pack(pack)? {
                self.verifier().examine(&pack).await?;
            }
        }
        let locations = self.index.blocking(move |index| index.locate(vault, &[id]));
        Ok(locations.await?.concat())
    }

    /// Reads and verifies the whole pack, which repairs it if another store has an intact copy.
    async fn read_verified_directory(&self, id: PackId, vault: VaultId) -> Result<PackDirectory> {
        let bytes = self.store.get(&ObjectName::pack(&id), limits::PACK_MAX).await?;
        blocking(move || Ok(PackDirectory::verify(&bytes, id, vault)?)).await
    }

    /// Queues a pack for verification. Any fault of its format is corruption, because it was verified when it was stored.
    fn suspect(&self, id: PackId, error: Error) -> Error {
        self.index.suspect(id);
        match error {
            Error::Repo(error) => Error::corrupt(format!("pack {id}"), error.to_string()),
            error => error,
        }
    }
}
