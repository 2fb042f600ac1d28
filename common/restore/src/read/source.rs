//! The `BlobSource` trait, through which a restore fetches blobs from controllers or directly from a store.

mod grpc;
mod interruption;
mod store;

pub use grpc::GrpcSource;
pub use interruption::Interruption;
pub(crate) use store::Candidate;
pub use store::StoreSource;

use crate::{RestoreError, Result};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::{ChunkId, PackId, SnapshotId};

/// An unverified blob, and the pack from which it was read.
pub type Fetched = (Bytes, Option<PackId>);

/// Fetches the blobs of one vault by ID. A blob is untrusted until it has been decrypted and verified.
#[async_trait]
pub trait BlobSource: Send + Sync {
    /// Returns one result per ID, in order; `None` for a blob that is not stored.
    async fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Fetched>>>;

    /// Like `fetch`, but blobs that would take the total beyond `bytes` are returned as `None`. References do not
    /// record the stored size of a blob, so this limit is what bounds memory use.
    async fn fetch_within(&self, ids: &[ChunkId], bytes: usize) -> Result<Vec<Option<Fetched>>>;

    /// Like `fetch_within`, for nodes from one level of a tree. The other levels lie between them in the packs.
    async fn fetch_tree_level(&self, ids: &[ChunkId], bytes: usize) -> Result<Vec<Option<Fetched>>> {
        self.fetch_within(ids, bytes).await
    }

    /// Whether the blobs are in a bucket or on an SFTP server, where each read is slow and may be charged.
    async fn is_remote(&self) -> bool {
        false
    }

    /// Returns the IDs that are not stored. No content is read, so a stored blob may still be damaged.
    async fn missing(&self, ids: &[ChunkId]) -> Result<Vec<ChunkId>>;

    /// Fetches a blob from a pack other than the `bad` ones. Returns `None` if there is no other copy.
    async fn fetch_avoiding(&self, id: ChunkId, bad: &[PackId]) -> Result<Option<Fetched>>;

    /// Announces blobs that are likely to be fetched a few at a time, so that a source can locate them together.
    async fn announce(&self, _ids: &[ChunkId]) {}

    /// Why fetches are waiting, if they have been retried for longer than a change of leader takes.
    fn outage(&self) -> Option<String> {
        None
    }

    /// Asks the controllers to retain a snapshot for another day. A source without controllers does nothing.
    async fn mark_in_use(&self, _snapshot: SnapshotId) -> Result<()> {
        Ok(())
    }

    /// The error for a blob that this source did not return.
    fn why_missing(&self, id: ChunkId) -> RestoreError {
        RestoreError::Missing { id }
    }
}
