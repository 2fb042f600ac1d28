//! Chooses which pack keeps a live blob that is stored identically in several packs.
//!
//! A collection that was interrupted after rewriting leaves such duplicates, and keeping the newer one completes its
//! work. Agents also repeat the blob of zeros that ends a switched WAL segment.

use super::{Gc, PackPlan};
use crate::{
    error::{Error, Result},
    index::Location,
    storage::closure::{IdPrefix, id_prefix},
};
use holdfast_repo::PackEntry;
use holdfast_store::read_places;
use std::collections::HashMap;

/// Number of blobs that are read at once for verification: 32 MiB at worst.
const BLOBS_AT_ONCE: usize = 8;

/// A blob's ID prefix and checksum.
type Key = (IdPrefix, [u8; 16]);

fn key(entry: &PackEntry) -> Key {
    (id_prefix(&entry.id), entry.check)
}

/// The copy of a blob that is kept.
#[derive(Clone, Copy)]
struct KeptCopy {
    /// The pack's number in the plan.
    pack: u32,
    offset: u32,
}

/// The kept copy of each blob whose chunk has several locations.
#[derive(Default)]
pub(super) struct KeptDuplicates {
    kept: HashMap<Key, KeptCopy>,
    /// The blobs of which another copy is discarded.
    replaced: HashMap<Key, PackEntry>,
}

impl KeptDuplicates {
    /// Records a copy in pack number `pack`; packs must be added oldest first. Returns the number of the pack whose
    /// copy is now redundant, if any.
    ///
    /// Only a pack that a collection wrote (`is_rewritten`) replaces an earlier copy; `unreadable.rs` relies on that.
    pub fn add(&mut self, entry: &PackEntry, pack: u32, is_rewritten: bool) -> Option<u32> {
        let copy = KeptCopy {
            pack,
            offset: entry.offset,
        };
        let Some(kept) = self.kept.get_mut(&key(entry)) else {
            self.kept.insert(key(entry), copy);
            return None;
        };
        self.replaced.insert(key(entry), *entry);
        Some(if is_rewritten {
            std::mem::replace(kept, copy).pack
        } else {
            pack
        })
    }

    /// Whether pack number `pack` is the one that keeps this blob.
    pub fn is_kept(&self, entry: &PackEntry, pack: u32) -> bool {
        self.kept.get(&key(entry)).is_none_or(|kept| kept.pack == pack)
    }
}

impl Gc {
    /// Reads each kept copy that replaces others. `packs` is indexed by pack number.
    ///
    /// # Errors
    /// `Corrupt` if one is damaged. Its pack is then verified, after which a collection keeps another copy.
    pub(super) async fn verify_kept_copies(
        &self,
        duplicates: &KeptDuplicates,
        packs: &[PackPlan],
    ) -> Result<()> {
        let entries = Vec::from_iter(duplicates.replaced.values());
        for entries in entries.chunks(BLOBS_AT_ONCE) {
            let locate = |entry: &&PackEntry| {
                let kept = duplicates.kept[&key(entry)];
                Location {
                    pack: packs[kept.pack as usize].id,
                    offset: kept.offset,
                    len: entry.len,
                }
            };
            let locations = Vec::from_iter(entries.iter().map(locate));
            let blobs = read_places(&*self.store, &locations).await?;
            for ((entry, location), blob) in entries.iter().zip(locations).zip(blobs) {
                if !blob.is_some_and(|blob| entry.matches(&blob)) {
                    self.index.suspect(location.pack);
                    return Err(Error::corrupt(
                        format!("pack {}", location.pack),
                        format!("its blob {} does not match the pack directory", entry.id),
                    ));
                }
            }
        }
        Ok(())
    }
}
