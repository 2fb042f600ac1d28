//! Remembers the chunks that a run has stored.

use holdfast_core::ChunkId;
use parking_lot::Mutex;
use std::collections::HashSet;

/// The number of shards in the set of seen IDs, so that workers rarely wait for each other.
const SEEN_SHARDS: usize = 16;

/// Maximum number of IDs per shard: the capacity of a hash table with 2^17 buckets, which takes 1.1 MiB. All shards
/// together hold 1.8 million IDs in 18 MiB. Beyond that, duplicates are found only by asking the controllers.
const SEEN_SHARD_MAX: usize = (1 << 17) / 8 * 7;

/// The chunks stored in this run, by the first 8 bytes of their IDs. If two IDs share those bytes, the second chunk is
/// omitted. The commit check detects that, and the next pass sends the chunk.
#[derive(Default)]
pub(crate) struct SeenChunks {
    shards: [Mutex<HashSet<u64>>; SEEN_SHARDS],
}

impl SeenChunks {
    /// Records an ID. Returns true if it had not been seen before.
    pub fn insert(&self, id: &ChunkId) -> bool {
        let [a, b, c, d, e, f, g, h, shard, ..] = *id.as_bytes();
        let mut shard = self.shards[usize::from(shard) % SEEN_SHARDS].lock();
        let prefix = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        if shard.len() >= SEEN_SHARD_MAX {
            !shard.contains(&prefix)
        } else {
            shard.insert(prefix)
        }
    }
}
