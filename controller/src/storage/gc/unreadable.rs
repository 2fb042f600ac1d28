//! Garbage collection in a vault where a root or tree node is unreadable, so that marking cannot find the chunks below
//! it.
//!
//! The object may return from an offline store, and its snapshot must then restore. All chunks below it were stored
//! when the snapshot was committed. A later pack can therefore hold the only usable copy of one of them only in these
//! cases, and is then kept unchanged:
//!
//! - A collection moved the chunk there. Such packs belong to no session.
//! - The chunk was uploaded again and its damaged pack was deleted. That deletion is at
//!   `VaultUse::last_repair_index` or earlier.
//! - The chunk was uploaded again and its first pack, which may be damaged, still exists. The index then has
//!   several locations for it.
//!
//! Earlier versions did not maintain these conditions. Their snapshots have no commit index, and stop the
//! collection of the vault.

use super::{Gc, mark::LiveSet};
use crate::{
    catalog::{CatalogView, Queries as _, model::Pack, paged},
    error::{Error, Result},
};
use holdfast_core::{VaultId, limits};

/// The newest snapshot in which marking found an unreadable object.
pub(super) struct Unreadable {
    /// Names the snapshot in messages.
    pub owner: String,
    pub reason: String,
    pub committed_index: u64,
}

impl Unreadable {
    /// The error to report after the rest of the vault has been collected. `verb` is "freed", or "would free" for a dry
    /// run.
    pub fn error(self, verb: &str, bytes: u64) -> Error {
        let text = format!(
            "{}. Garbage collection {verb} {} MiB of newer data in its vault, and keeps all packs that it may need. {REMEDY}",
            self.reason,
            bytes >> 20
        );
        Error::corrupt(self.owner, text)
    }
}

const REMEDY: &str = "Run `holdfastctl verify`, then back up the source again, restore the object from another store, or delete the snapshot. A deleted snapshot is removed after a day at the earliest, even with `--ignore-undo-period`";

/// The error that skips a whole vault. It is used when the packs that the damaged snapshot may need cannot be narrowed
/// down.
pub(super) fn skip_vault_error(owner: &str, reason: &str) -> Error {
    Error::corrupt(
        owner,
        format!("{reason}, so garbage collection skips its vault. {REMEDY}"),
    )
}

impl Gc {
    /// Returns a log index. All packs that were registered up to that index must be kept unchanged.
    pub(super) async fn protected_until(
        &self,
        view: &CatalogView,
        vault: VaultId,
        unreadable: &Unreadable,
    ) -> Result<u64> {
        for pack in paged(|after, limit| view.packs_of(vault, after, limit)) {
            let id = pack?.id;
            // If a pack is not indexed, later copies of its chunks cannot be recognised.
            if !self.index.blocking(move |index| index.has_pack(id)).await? {
                return Err(skip_vault_error(&unreadable.owner, &unreadable.reason));
            }
        }
        let repaired = view.vault_use(vault)?.last_repair_index;
        Ok(repaired.max(unreadable.committed_index))
    }

    /// Whether a pack may hold a chunk below an unreadable object.
    pub(super) async fn may_be_needed(
        &self,
        pack: &Pack,
        live: &LiveSet,
        protected_until: u64,
    ) -> Result<bool> {
        if pack.registered_index <= protected_until || pack.session.is_none() || live.is_damaged(pack.id) {
            return Ok(true);
        }
        let directory = self.read_directory(pack.id, pack.vault, pack.len, live).await?;
        let unmarked: Vec<_> = directory
            .entries
            .iter()
            .map(|entry| entry.id)
            .filter(|id| !live.has(id))
            .collect();
        for ids in unmarked.chunks(limits::IDS_PER_QUERY) {
            let (vault, ids) = (pack.vault, ids.to_vec());
            let locations = self
                .index
                .blocking(move |index| index.locate(vault, &ids))
                .await?;
            if locations
                .iter()
                .flatten()
                .any(|location| location.pack != pack.id)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
