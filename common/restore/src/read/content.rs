//! Reads the content of file segments. A *segment* is a range of a file: a whole chunk, a hole, or a sequence of parts
//! of chunks, which is assembled and verified here.

use crate::{
    BlobOpener, ChunkReader, Fetched, Result,
    bounds::{BLOB_OVERHEAD, CONTENT_IN_FLIGHT, PART_CHUNK, PARTS_CACHED},
};
use holdfast_core::ChunkId;
use holdfast_repo::{ChunkRef, Parts, RepoError, Segment};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

/// The chunks that must be fetched for a segment.
pub(crate) fn chunks_of(segment: &Segment) -> Vec<ChunkId> {
    match segment {
        Segment::Whole(chunk) => vec![chunk.id],
        Segment::Parts(parts) => parts.chunks(),
        Segment::Hole(_) => Vec::new(),
    }
}

/// A cache of the decrypted chunks from which segments are assembled. Neighbouring segments use the same chunks, so all
/// threads of a restore share one cache.
#[derive(Default)]
pub(crate) struct PartsCache {
    state: Mutex<CacheState>,
}

#[derive(Default)]
struct CacheState {
    chunks: HashMap<ChunkId, Arc<Vec<u8>>>,
    order: VecDeque<ChunkId>,
    bytes: usize,
}

impl PartsCache {
    fn get(&self, id: &ChunkId) -> Option<Arc<Vec<u8>>> {
        self.state.lock().chunks.get(id).cloned()
    }

    /// Inserts a chunk and evicts the oldest ones. Insertion order is good enough, because a chunk of changed parts is
    /// used only by neighbouring segments, and then never again.
    fn put(&self, id: ChunkId, content: &Arc<Vec<u8>>) {
        let mut state = self.state.lock();
        if state.chunks.insert(id, Arc::clone(content)).is_some() {
            return;
        }
        state.bytes += content.len();
        state.order.push_back(id);
        while state.bytes > PARTS_CACHED {
            let Some(oldest) = state.order.pop_front() else {
                break;
            };
            if let Some(evicted) = state.chunks.remove(&oldest) {
                state.bytes -= evicted.len();
            }
        }
    }
}

/// Reads segments on one thread.
pub(crate) struct SegmentReader {
    opener: BlobOpener,
    cache: Arc<PartsCache>,
}

impl SegmentReader {
    pub(crate) fn new(reader: &ChunkReader, cache: Arc<PartsCache>) -> Result<Self> {
        Ok(Self {
            opener: reader.opener()?,
            cache,
        })
    }

    pub(crate) fn opener(&mut self) -> &mut BlobOpener {
        &mut self.opener
    }

    /// Fetches the uncached chunks that the segments need. If the chunks are larger than estimated, the rest are
    /// fetched individually when they are read.
    pub(crate) fn fetch<'s>(
        &self,
        segments: impl IntoIterator<Item = &'s Segment>,
    ) -> Result<HashMap<ChunkId, Fetched>> {
        let mut expected = 0;
        let mut ids = Vec::new();
        for segment in segments {
            if let Segment::Whole(chunk) = segment {
                expected += chunk.len as usize + BLOB_OVERHEAD;
                ids.push(chunk.id);
                continue;
            }
            for id in chunks_of(segment) {
                if self.cache.get(&id).is_none() {
                    expected += PART_CHUNK + BLOB_OVERHEAD;
                    ids.push(id);
                }
            }
        }
        self.opener.fetch_within(ids, expected.min(CONTENT_IN_FLIGHT))
    }

    /// Reads a segment's content into `raw`. For a hole, `raw` is left empty.
    pub(crate) fn read(
        &mut self,
        segment: &Segment,
        fetched: &HashMap<ChunkId, Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        match segment {
            Segment::Whole(chunk) => self.read_whole(chunk, fetched, raw),
            Segment::Parts(parts) => self.read_parts(parts, fetched, raw),
            Segment::Hole(_) => {
                raw.clear();
                Ok(())
            }
        }
    }

    fn read_whole(
        &mut self,
        chunk: &ChunkRef,
        fetched: &HashMap<ChunkId, Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        self.opener.open_data(chunk, fetched.get(&chunk.id), raw)
    }

    fn read_parts(
        &mut self,
        parts: &Parts,
        fetched: &HashMap<ChunkId, Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        raw.clear();
        raw.resize(parts.len() as usize, 0);
        // Process one chunk at a time: together they may be many times larger than the segment.
        for id in parts.chunks() {
            let content = match self.cache.get(&id) {
                Some(content) => content,
                None => {
                    let content = self.opener.open_any_data(id, fetched.get(&id));
                    let content = Arc::new(content.inspect_err(|_| raw.clear())?);
                    self.cache.put(id, &content);
                    content
                }
            };
            if !copy_extents(parts, id, &content, raw) {
                raw.clear();
                return Err(RepoError::WrongContent(id).into());
            }
        }
        if self.opener.keys().is_content(&parts.hash, raw) {
            return Ok(());
        }
        raw.clear();
        Err(RepoError::WrongContent(parts.hash).into())
    }
}

/// Copies the extents that come from `chunk` to their positions in `segment`. Returns false if the chunk is too short.
fn copy_extents(parts: &Parts, chunk: ChunkId, content: &[u8], segment: &mut [u8]) -> bool {
    let mut at = 0;
    for extent in &parts.extents {
        let (from, len) = (extent.offset as usize, extent.len as usize);
        if extent.chunk == chunk {
            match (content.get(from..from + len), segment.get_mut(at..at + len)) {
                (Some(part), Some(destination)) => destination.copy_from_slice(part),
                _ => return false,
            }
        }
        at += len;
    }
    true
}
