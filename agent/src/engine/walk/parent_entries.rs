//! Looks up the entries of a directory in the parent snapshot, in name order.

use crate::{
    engine::{Shared, content::store_chunk::Sink},
    error::{AgentError, Result},
};
use holdfast_core::ChunkId;
use holdfast_repo::{DirSearch, Entry, Node, Sought};

/// A cursor over a directory of the parent snapshot. The parent is only a hint: a node that cannot be read counts as
/// empty, and its files are read again.
pub(super) struct OldEntries(DirSearch);

impl OldEntries {
    /// Starts before the first entry of the directory with node `top`. With `None`, there are no entries.
    pub fn new(top: Option<ChunkId>) -> Self {
        Self(DirSearch::new(top))
    }

    /// Returns the entry with this name, which must sort after all names requested before.
    pub fn take(&mut self, shared: &Shared, sink: &mut Sink, name: &[u8]) -> Result<Option<Entry>> {
        loop {
            match self.0.seek(name) {
                Sought::Entry(entry) => return Ok(entry),
                Sought::Node(id) => self.open(shared, sink, id)?,
            }
        }
    }

    fn open(&mut self, shared: &Shared, sink: &mut Sink, id: ChunkId) -> Result<()> {
        match sink.node(shared, id) {
            Ok(Node::Dir(node)) => self.0.opened(node)?,
            Ok(Node::File(_)) => {
                return Err(AgentError::Internal(
                    "a directory in the parent snapshot has the wrong type".into(),
                ));
            }
            Err(error @ (AgentError::Remote(_) | AgentError::Interrupted(_))) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot read part of a directory in the parent snapshot; reading its files again");
            }
        }
        Ok(())
    }
}
