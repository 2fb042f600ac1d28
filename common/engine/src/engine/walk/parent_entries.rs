//! Looks up the entries of a directory in the parent snapshot, in name order.

use crate::engine::{
    content::store_chunk::{Sink, is_damaged_node},
    shared::Shared,
};
use holdfast_core::{
    ChunkId, Result,
    fault::{self},
};
use holdfast_repo::{DirSearch, Entry, Node, SeekResult};

/// A cursor over a directory of the parent snapshot. The parent is only a hint: a node that cannot be read counts as
/// empty, and its files are read again.
pub(super) struct ParentEntries(DirSearch);

impl ParentEntries {
    /// Starts before the first entry of the directory with node `top`. With `None`, there are no entries.
    pub fn new(top: Option<ChunkId>) -> Self {
        Self(DirSearch::new(top))
    }

    /// Returns the entry with this name, which must sort after all names requested before.
    pub fn take(&mut self, shared: &Shared, sink: &mut Sink, name: &[u8]) -> Result<Option<Entry>> {
        loop {
            match self.0.seek(name) {
                SeekResult::Entry(entry) => return Ok(entry),
                SeekResult::Node(id) => self.load_node(shared, sink, id)?,
            }
        }
    }

    fn load_node(&mut self, shared: &Shared, sink: &mut Sink, id: ChunkId) -> Result<()> {
        match sink.load_node(shared, id) {
            Ok(Node::Dir(node)) => self.0.opened(node)?,
            Ok(Node::File(_)) => {
                return Err(fault::internal(
                    "a directory in the parent snapshot has the wrong type",
                ));
            }
            Err(error) if !is_damaged_node(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot read part of a directory in the parent snapshot; reading its files again");
            }
        }
        Ok(())
    }
}
