//! The local caches of one source, and their size limits.

use crate::engine::record_cache::{Keep, RecordCache};
use holdfast_fs::{Disk, parent_dir};
use holdfast_repo::{EntryKind, RootTree};
use std::path::Path;

/// The local caches that earlier runs have written. Both may be empty.
pub struct Caches {
    /// The sealed nodes of the parent snapshot.
    pub nodes: RecordCache,
    /// The signatures of segments, for computing deltas.
    pub signatures: RecordCache,
}

impl Caches {
    /// Opens the caches of one source; `path` is the stem of their file names. Without a parent snapshot, no cached
    /// node is known to be stored, so the node cache starts empty.
    pub fn open(path: &Path, has_parent: bool) -> Self {
        Self::open_within(path, has_parent, SIGNATURE_CACHE_MAX)
    }

    /// As [`Self::open`], for a database whose trees in the parent snapshot are `parent`. An increment needs a signature
    /// for each segment, so the signature cache grows with the database.
    pub(crate) fn open_for_database(path: &Path, parent: &[RootTree]) -> Self {
        let sizes = parent.iter().map(|tree| match tree.entry.kind {
            EntryKind::Dir { bytes, .. } => bytes,
            _ => 0,
        });
        // Signatures take 1/256 of the data. The rest of the space holds outdated ones until the next compaction.
        let wanted = sizes
            .reduce(u64::saturating_add)
            .map_or(u64::MAX, |bytes| bytes / 256 * 3);
        let max = wanted.clamp(SIGNATURE_CACHE_MAX, DATABASE_SIGNATURES_MAX);
        Self::open_within(path, !parent.is_empty(), max)
    }

    fn open_within(path: &Path, has_parent: bool, signatures_max: u64) -> Self {
        let (nodes, signatures) = (path.with_extension("nodes"), path.with_extension("signatures"));
        if !has_parent {
            let _ = std::fs::remove_file(&nodes);
        }
        // A cache is rewritten when it is compacted, so each may grow by a quarter of the usable space.
        let growth = Disk::at(parent_dir(path)).map_or(u64::MAX, Disk::usable) / 4;
        let within = |file: &Path, max: u64| {
            max.min(
                file.metadata()
                    .map_or(0, |found| found.len())
                    .saturating_add(growth),
            )
        };
        Self {
            nodes: RecordCache::open(&nodes, Keep::Used, within(&nodes, NODE_CACHE_MAX)),
            signatures: RecordCache::open(&signatures, Keep::Newest, within(&signatures, signatures_max)),
        }
    }
}

/// Maximum size of the node cache in bytes. Nodes that do not fit are fetched from the controllers.
const NODE_CACHE_MAX: u64 = 1 << 30;

/// Maximum size of the signature cache in bytes, enough for 256 GiB of files that are rewritten in place. A changed
/// segment without a cached signature is stored in full.
const SIGNATURE_CACHE_MAX: u64 = 1 << 30;

/// The same for a database, enough for 880 GiB. The cache's index has no space for more records.
const DATABASE_SIGNATURES_MAX: u64 = 7 << 29;
