//! Reads the content of file segments. A *segment* is a range of a file: a whole chunk, a hole, or a sequence of parts
//! of chunks, which is assembled and verified here.

use crate::{
    BlobOpener, ChunkReader, Fetched, Result,
    bounds::{BLOB_OVERHEAD, LATE_PART_CHUNKS, PART_BYTES_PER_FETCH, PART_CHUNK, PARTS_CACHED},
    read::{ahead::Fetch, tree::memory_len},
};
use holdfast_core::{ChunkId, limits::SEGMENT_CHUNKS_MAX};
use holdfast_repo::{BlockHashes, ChunkRef, Extent, Parts, RepoError, Segment, blob::BLOB_MAX};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet, VecDeque},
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

/// The maximum size of the blobs that [`SegmentReader::fetch`] returns for these segments.
pub(crate) fn fetch_len<'s>(segments: impl IntoIterator<Item = &'s Segment>) -> usize {
    let mut content_len = 0;
    let mut part_chunks = 0;
    for segment in segments {
        content_len += memory_len(segment) + BLOB_OVERHEAD;
        // One of the chunks is usually an old version of the whole segment, and the others are small.
        if let Segment::Parts(parts) = segment {
            part_chunks += parts.chunks().len();
        }
    }
    content_len + PART_BYTES_PER_FETCH.min(part_chunks * (PART_CHUNK + BLOB_OVERHEAD))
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
    pub fn new(reader: &ChunkReader, cache: Arc<PartsCache>) -> Result<Self> {
        Ok(Self {
            opener: reader.opener()?,
            cache,
        })
    }

    pub fn opener(&mut self) -> &mut BlobOpener {
        &mut self.opener
    }

    /// Fetches the uncached chunks that the segments need, up to [`fetch_len`]. The rest are fetched when they are read.
    pub fn fetch<'s>(
        &self,
        segments: impl IntoIterator<Item = &'s Segment> + Clone,
    ) -> Result<HashMap<ChunkId, Fetched>> {
        self.opener
            .fetch_within(self.uncached(segments.clone()), fetch_len(segments))
    }

    /// Like [`Self::fetch`], in the background.
    pub fn start_fetch(&self, segments: &[Segment]) -> Fetch<HashMap<ChunkId, Fetched>> {
        let (ids, len) = (self.uncached(segments), fetch_len(segments));
        let reader = self.opener.reader().clone();
        Fetch::start(self.opener.reader(), async move {
            reader.fetch_within(ids, len).await
        })
    }

    fn uncached<'s>(&self, segments: impl IntoIterator<Item = &'s Segment>) -> Vec<ChunkId> {
        let mut ids = Vec::new();
        let mut seen = HashSet::new();
        // A controller also sends the blobs that exceed the limit, so only those that are likely to fit are requested.
        let mut ids_max = SEGMENT_CHUNKS_MAX;
        for segment in segments {
            ids_max += 1;
            match segment {
                Segment::Whole(chunk) => ids.push(chunk.id),
                Segment::Parts(parts) => {
                    let uncached = parts
                        .chunks()
                        .into_iter()
                        .filter(|id| self.cache.get(id).is_none());
                    ids.extend(uncached.filter(|id| seen.insert(*id)));
                }
                Segment::Hole(_) => {}
            }
        }
        ids.truncate(ids_max);
        ids
    }

    /// Reads a segment's content into `raw`. For a hole, `raw` is left empty.
    pub fn read(
        &mut self,
        segment: &Segment,
        fetched: &HashMap<ChunkId, Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        match segment {
            Segment::Whole(chunk) => self.read_whole(chunk, fetched, raw),
            Segment::Parts(parts) => self.read_parts(parts, fetched, raw).inspect_err(|_| raw.clear()),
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

    /// Assembles and verifies a segment. After an error, `raw` may hold unverified bytes.
    fn read_parts(
        &mut self,
        parts: &Parts,
        fetched: &HashMap<ChunkId, Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        // Most segments are an old chunk with a few changes. That chunk is decrypted in place, and is not cached.
        let base = base_of(parts).filter(|base| self.cache.get(base).is_none());
        let mut hashes = match base {
            Some(base) => self.opener.open_to_edit(base, fetched.get(&base), raw)?,
            None => BlockHashes::default(),
        };
        hashes.resize(raw, parts.len() as usize);
        // Process one chunk at a time: together they may be many times larger than the segment.
        let mut ids = parts.chunks();
        ids.retain(|id| Some(*id) != base);
        let mut late = HashMap::new();
        for (index, &id) in ids.iter().enumerate() {
            let content = match self.cache.get(&id) {
                Some(content) => content,
                None => {
                    if !fetched.contains_key(&id) && !late.contains_key(&id) {
                        // These blobs take no more memory than a single one may.
                        late.clear();
                        let is_absent =
                            |id: &ChunkId| !fetched.contains_key(id) && self.cache.get(id).is_none();
                        let absent = ids[index..].iter().copied().filter(is_absent);
                        late = self
                            .opener
                            .fetch_within(absent.take(LATE_PART_CHUNKS), BLOB_MAX)?;
                    }
                    let blob = fetched.get(&id).or(late.get(&id));
                    let content = Arc::new(self.opener.open_any_data(id, blob)?);
                    self.cache.put(id, &content);
                    content
                }
            };
            for (at, extent) in extents_of(parts, id) {
                let from = extent.offset as usize;
                let part = content.get(from..from + extent.len as usize);
                if !part.is_some_and(|part| hashes.overwrite(raw, at, part)) {
                    return Err(RepoError::WrongContent(id).into());
                }
            }
        }
        let keys = self.opener.keys();
        let is_intact = match base {
            Some(_) => hashes.is_content(keys, &parts.hash, raw),
            None => keys.is_content(&parts.hash, raw),
        };
        if is_intact {
            Ok(())
        } else {
            Err(RepoError::WrongContent(parts.hash).into())
        }
    }
}

/// The extents that come from `chunk`, with their offsets in the segment.
fn extents_of(parts: &Parts, chunk: ChunkId) -> impl Iterator<Item = (usize, &Extent)> {
    let placed = parts.extents.iter().scan(0, |end, extent| {
        let at = *end;
        *end += extent.len as usize;
        Some((at, extent))
    });
    placed.filter(move |(_, extent)| extent.chunk == chunk)
}

/// The chunk that supplies more than half of a segment, provided that none of its bytes has moved.
fn base_of(parts: &Parts) -> Option<ChunkId> {
    let half = parts.len() as usize / 2;
    parts.chunks().into_iter().find(|chunk| {
        let unmoved_len = extents_of(parts, *chunk)
            .map(|(at, extent)| (at == extent.offset as usize).then_some(extent.len as usize));
        unmoved_len.sum::<Option<usize>>().is_some_and(|len| len > half)
    })
}
