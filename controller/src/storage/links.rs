//! Reads the links of nodes from their unencrypted headers, so that a controller can walk a tree without keys.

use crate::{
    error::Result,
    index::{ChunkIndex, Location},
};
use holdfast_core::{ChunkId, VaultId, limits::NODE_LINKS_MAX};
use holdfast_repo::{BlobHeader, Link, Links, blob};
use holdfast_store::{Store, read_places};
use std::{collections::HashSet, sync::Arc};

/// Maximum length of a node header. Each link takes a 32-byte ID and one bit.
const HEADER_MAX: usize = blob::FIXED_LEN + NODE_LINKS_MAX * 32 + NODE_LINKS_MAX / 8 + blob::CRC_LEN;
/// Nodes read per batch. Limits a walk to 256 headers in memory, 16 MiB at worst.
pub const NODES_AT_ONCE: usize = 256;

/// Reads the nodes of one vault.
#[derive(Clone)]
pub struct LinkReader {
    /// The store that holds the packs.
    pub store: Arc<dyn Store>,
    /// Locates nodes within the packs.
    pub index: Arc<ChunkIndex>,
    /// The vault that owns the nodes.
    pub vault: VaultId,
}

impl LinkReader {
    /// Returns the links of each node, for at most [`NODES_AT_ONCE`] nodes. An entry is `None` if no blob of the node
    /// is readable. If an ID has several blobs, their links are merged, because a reader may get any of them.
    ///
    /// # Errors
    /// If the index or the whole store fails.
    pub async fn links(&self, ids: &[ChunkId]) -> Result<Vec<Option<Vec<Link>>>> {
        let (vault, requested) = (self.vault, ids.to_vec());
        let located = self
            .index
            .blocking(move |index| index.locate(vault, &requested))
            .await?;
        let mut ranges = Vec::new();
        // For each entry of `ranges`, the position of its node in `ids`.
        let mut owners = Vec::new();
        for (position, locations) in located.into_iter().enumerate() {
            for location in locations {
                let len = location.len.min(HEADER_MAX as u32);
                ranges.push(Location { len, ..location });
                owners.push(position);
            }
        }
        let headers = read_places(&*self.store, &ranges).await?;
        let mut found: Vec<Option<Vec<Link>>> = vec![None; ids.len()];
        for ((position, range), bytes) in owners.into_iter().zip(&ranges).zip(headers) {
            let Some(bytes) = bytes else {
                self.index.suspect(range.pack);
                continue;
            };
            match BlobHeader::decode(&bytes) {
                Ok(header) if header.id == ids[position] && header.kind.is_node() => {
                    merge_links(&mut found[position], header.links)
                }
                Ok(_) => {
                    self.index.suspect(range.pack);
                    tracing::error!(pack = %range.pack, id = %ids[position], "the indexed location of a node contains a different blob")
                }
                Err(error) => {
                    self.index.suspect(range.pack);
                    tracing::error!(pack = %range.pack, id = %ids[position], %error, "a node header is damaged")
                }
            }
        }
        Ok(found)
    }
}

fn merge_links(found: &mut Option<Vec<Link>>, links: Links) {
    match found {
        None => *found = Some(links.0),
        Some(known) => {
            let seen: HashSet<Link> = known.iter().copied().collect();
            known.extend(links.0.into_iter().filter(|link| !seen.contains(link)));
        }
    }
}
