//! Looks up a series of names in a directory, in ascending order.
//!
//! Nodes are fetched in batches, and leaves that cannot contain a requested name are not read.

use crate::{
    BlobOpener, Result,
    read::ahead::{NodesAhead, Subtree},
};
use holdfast_core::ChunkId;
use holdfast_repo::{DirSearch, Entry, SeekResult};

/// Number of nodes that are fetched in one request. It is small, because a search may skip most of them.
const PREFETCH_NODES: usize = 32;

/// The current position of a search in one directory.
pub(crate) struct Search {
    names: DirSearch,
    nodes: NodesAhead,
}

impl Search {
    /// Starts a search before the first entry of the directory whose top node is `top`.
    pub fn new(top: ChunkId) -> Self {
        Self {
            names: DirSearch::new(Some(top)),
            nodes: NodesAhead::default(),
        }
    }

    /// Returns the entry called `name`, which must sort after all names requested before.
    pub fn take(&mut self, opener: &mut BlobOpener, name: &[u8]) -> Result<Option<Entry>> {
        loop {
            match self.names.seek(name) {
                SeekResult::Entry(entry) => return Ok(entry),
                SeekResult::Node(id) => self.open(opener, id)?,
            }
        }
    }

    fn open(&mut self, opener: &mut BlobOpener, id: ChunkId) -> Result<()> {
        let siblings = self.names.coming().take(PREFETCH_NODES - 1);
        let node = self.nodes.open(opener, id, siblings.map(Subtree::Top))?;
        Ok(self.names.opened(node)?)
    }
}
