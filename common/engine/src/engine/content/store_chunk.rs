//! Per-worker state, and the code that deduplicates, compresses and encrypts chunks and nodes and adds them to packs.

use crate::engine::{shared::Shared, stats::add};
use holdfast_core::{
    ChunkId, ErrorKind, Fault, Names, Result,
    fault::{self, Origin},
};
use holdfast_repo::{Node, NodeDraft, Opener, Sealer};
use std::sync::Arc;

/// Chunks and nodes up to this length have their own compressor. zstd frees its working memory after a run of much
/// smaller inputs, so a single compressor would allocate and zero it over and over.
const SMALL_INPUT_MAX: usize = 32 * 1024;

/// The codecs and reusable buffers of one worker, through which it stores chunks and nodes.
pub(crate) struct Sink {
    small_sealer: Sealer,
    large_sealer: Sealer,
    opener: Opener,
    raw: Vec<u8>,
    /// The concatenated contents of a batch of small files.
    pub arena: Vec<u8>,
    /// The bytes of a large file that are read but not yet chunked.
    pub window: Vec<u8>,
    /// The names of the directory that is being listed.
    pub names: Names,
}

impl Sink {
    pub fn new(shared: &Shared) -> Result<Self> {
        let keys = &shared.settings.keys;
        Ok(Self {
            small_sealer: Sealer::new(Arc::clone(keys), shared.settings.levels.content)?,
            large_sealer: Sealer::new(Arc::clone(keys), shared.settings.levels.content)?,
            opener: Opener::new(Arc::clone(keys))?,
            raw: Vec::new(),
            arena: Vec::new(),
            window: Vec::new(),
            names: Names::default(),
        })
    }

    /// Returns the sealer for an input of `len` bytes, set to a compression level.
    fn sealer(&mut self, len: usize, level: i32) -> Result<&mut Sealer> {
        let sealer = if len <= SMALL_INPUT_MAX {
            &mut self.small_sealer
        } else {
            &mut self.large_sealer
        };
        sealer.set_level(level)?;
        Ok(sealer)
    }

    /// Stores the chunks that are not stored yet.
    pub fn store_chunks(&mut self, shared: &Shared, chunks: &[(ChunkId, &[u8])]) -> Result<()> {
        self.store_with_level(shared, shared.settings.levels.content, chunks)
    }

    /// Stores the full segments of a file that is rewritten in place, unless they are stored already. They have their
    /// own compression level.
    pub fn store_segments(&mut self, shared: &Shared, chunks: &[(ChunkId, &[u8])]) -> Result<()> {
        self.store_with_level(shared, shared.settings.levels.segments, chunks)
    }

    fn store_with_level(&mut self, shared: &Shared, level: i32, chunks: &[(ChunkId, &[u8])]) -> Result<()> {
        let unseen: Vec<_> = chunks
            .iter()
            .filter(|(id, _)| shared.seen_chunks.insert(id))
            .collect();
        if unseen.is_empty() {
            return Ok(());
        }
        let ids: Vec<ChunkId> = unseen.iter().map(|(id, _)| *id).collect();
        let known = shared.remote.known(&ids)?;
        for ((id, raw), known) in unseen.into_iter().zip(known) {
            if known && !shared.settings.missing.contains(id) {
                continue;
            }
            shared.check_cancelled()?;
            let blob = self.sealer(raw.len(), level)?.seal_data(*id, raw)?;
            shared.packer.push(&blob);
            add(&shared.stats.chunks_new, 1);
            add(&shared.stats.bytes_new, raw.len() as u64);
        }
        Ok(())
    }

    /// Stores a node, unless the previous run's cache shows that it is stored already.
    pub fn store_node(&mut self, shared: &Shared, node: NodeDraft) -> Result<()> {
        let id = node.id;
        let is_cached = shared.nodes.touch(&id) && !shared.settings.missing.contains(&id);
        if is_cached && !shared.distrust_cache || !shared.seen_chunks.insert(&id) {
            return Ok(());
        }
        let sealer = self.sealer(node.payload.len(), shared.settings.levels.content)?;
        let blob = sealer.seal_node(node)?;
        shared.nodes.put(&id, &[blob.header_bytes, blob.sealed]);
        shared.packer.push(&blob);
        Ok(())
    }

    /// Fetches and verifies a data chunk of the parent snapshot.
    pub fn load_chunk(&mut self, shared: &Shared, id: ChunkId) -> Result<&[u8]> {
        let blob = shared.remote.fetch(&[id])?.pop().flatten();
        let blob = blob.ok_or_else(|| fault::corrupt(format!("chunk {id} is not stored")))?;
        self.opener.open(id, &blob, &mut self.raw)?;
        Ok(&self.raw)
    }

    /// Loads a node of the parent snapshot from the cache or from the controllers. A cached blob that cannot be opened
    /// is ignored.
    pub fn load_node(&mut self, shared: &Shared, id: ChunkId) -> Result<Node> {
        if let Some(blob) = shared.nodes.get(&id)
            && let Ok(header) = self.opener.open(id, &blob, &mut self.raw)
        {
            return Ok(Node::decode(header.kind, &header.links, &self.raw)?);
        }
        let blob = shared.remote.fetch(&[id])?.pop().flatten();
        let blob =
            blob.ok_or_else(|| fault::internal(format!("node {id} of the parent snapshot is not stored")))?;
        // Mark the node as seen, so that it is not sent again if it is unchanged, even when the cache is full.
        shared.seen_chunks.insert(&id);
        let header = self.opener.open(id, &blob, &mut self.raw)?;
        shared.nodes.put(&id, &[&blob]);
        Ok(Node::decode(header.kind, &header.links, &self.raw)?)
    }
}

/// Whether `load_node` failed because the node is missing or damaged, and not because its fetch failed.
pub(crate) fn is_damaged_node(error: &Fault) -> bool {
    error.origin == Origin::Local
        && (error.kind == ErrorKind::Internal || error.downcast::<holdfast_repo::RepoError>().is_some())
}
