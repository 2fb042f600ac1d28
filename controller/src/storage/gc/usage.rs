//! Estimates from the chunk index how much of each pack is live.
//!
//! **Architecture invariant.** An estimate can only show that a pack is worth keeping. A pack is deleted only after its
//! own directory has been read from the store, so a wrong index can retain garbage, but cannot lose data.

use super::{Gc, mark::LiveSet};
use crate::error::Result;
use holdfast_core::VaultId;
use std::collections::HashMap;

/// Number of chunks that are read from the index at once.
const CHUNKS_PER_PAGE: usize = 16 * 1024;

/// The blobs of one pack, according to the index.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub bytes: u64,
    pub live_bytes: u64,
    pub live_chunks: u32,
    pub dead_chunks: u32,
    /// Whether one of its live chunks is also stored elsewhere.
    pub has_duplicates: bool,
}

impl Gc {
    /// Returns the usage of a vault's packs, by their numbers in the index.
    pub(super) async fn estimate_usage(&self, vault: VaultId, live: &LiveSet) -> Result<HashMap<u32, Usage>> {
        let (mut packs, mut after) = (HashMap::<u32, Usage>::new(), None);
        loop {
            let chunks = self
                .index
                .blocking(move |index| index.chunks(vault, after, CHUNKS_PER_PAGE))
                .await?;
            let Some((last, _)) = chunks.last() else {
                return Ok(packs);
            };
            after = Some(*last);
            for (id, rows) in chunks {
                for row in rows {
                    let usage = packs.entry(row.pack).or_default();
                    usage.bytes += u64::from(row.len);
                    if live.has(&id) {
                        usage.live_bytes += u64::from(row.len);
                        usage.live_chunks += 1;
                        usage.has_duplicates |= live.is_duplicated(&id);
                    } else {
                        usage.dead_chunks += 1;
                    }
                }
            }
        }
    }
}
