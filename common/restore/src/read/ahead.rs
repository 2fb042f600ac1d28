//! Bounded read-ahead, so that a reader waits for few round trips. It only decides what is fetched and when: the reader
//! still verifies each blob that it uses, and reports damage when it reaches it.

mod blobs;
mod nodes;

pub(crate) use blobs::{BlobsAhead, fetch_file};
pub(crate) use nodes::{Child, NodesAhead, Subtree, differing};

use crate::{ChunkReader, RestoreError, Result};
use holdfast_repo::{Content, Entry, EntryKind};
use tokio::task::JoinHandle;

/// Estimated memory for each chunk of a waiting file: its reference, and its record in [`BlobsAhead`].
const CHUNK_RECORD_LEN: usize = 256;

/// A fetch that runs in the background. Dropping it cancels it.
pub(crate) struct Fetch<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> Fetch<T> {
    pub(crate) fn start(
        reader: &ChunkReader,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        Self(reader.runtime().spawn(work))
    }

    /// Blocks until the fetch has finished.
    pub(crate) fn wait(mut self, reader: &ChunkReader) -> Result<T> {
        reader.wait(&mut self.0).map_err(|_| RestoreError::Worker)?
    }
}

impl<T> Drop for Fetch<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Estimates the memory that an entry takes in addition to its own size while it waits for the reader.
pub(crate) fn heap_len(entry: &Entry) -> usize {
    let attributes = entry.attributes.as_deref();
    let attributes_len = attributes.map_or(0, |all| size_of_val(all) + all.xattrs.encoded_len());
    let content_len = match &entry.kind {
        EntryKind::Symlink { target } => target.len(),
        EntryKind::File {
            content: Content::Inline(chunks),
            ..
        } => chunks.len() * CHUNK_RECORD_LEN,
        _ => 0,
    };
    entry.name.len() + attributes_len + content_len
}
