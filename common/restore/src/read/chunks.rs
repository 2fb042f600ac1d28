//! Turns chunk IDs into verified content: fetches and decrypts blobs, and tries another copy if one is corrupt.
//!
//! A *blob* is a chunk in its stored, encrypted form. To *open* it is to decrypt, decompress and verify it.

use crate::{
    BlobSource, Fetched, RestoreError, Result,
    bounds::{COPIES_TRIED, FETCH_BYTES},
};
use holdfast_core::{ChunkId, ErrorKind, HasKind as _, PackId, limits::IDS_PER_QUERY};
use holdfast_repo::{BlobHeader, BlockHashes, ChunkRef, DirNode, Kind, Node, Opener, RepoError, VaultKeys};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use tokio::runtime::Handle;

/// A blob source together with the keys that decrypt its blobs. Cheap to clone.
#[derive(Clone)]
pub struct ChunkReader {
    source: Arc<dyn BlobSource>,
    keys: Arc<VaultKeys>,
    runtime: Handle,
    /// Blobs that were read ahead, and are not requested again.
    fetched: Option<Arc<HashMap<ChunkId, Fetched>>>,
}

impl ChunkReader {
    /// Creates a reader that runs its source on the current tokio runtime. It must be called from within a runtime.
    pub fn new(source: Arc<dyn BlobSource>, keys: Arc<VaultKeys>) -> Self {
        Self {
            source,
            keys,
            runtime: Handle::current(),
            fetched: None,
        }
    }

    /// Adds blobs that were read ahead. They are verified like any other when they are opened.
    pub(crate) fn with_fetched(mut self, blobs: HashMap<ChunkId, Fetched>) -> Self {
        self.fetched = Some(Arc::new(blobs));
        self
    }

    /// The vault's keys.
    pub fn keys(&self) -> &Arc<VaultKeys> {
        &self.keys
    }

    /// Creates an opener for use on one thread.
    pub fn opener(&self) -> Result<BlobOpener> {
        Ok(BlobOpener {
            reader: self.clone(),
            opener: Opener::new(Arc::clone(&self.keys))?,
            raw: Vec::new(),
        })
    }

    /// The source of the blobs.
    pub fn source(&self) -> &Arc<dyn BlobSource> {
        &self.source
    }

    /// The runtime on which the source runs.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// The asynchronous form of [`BlobOpener::fetch_within`].
    pub(crate) async fn fetch_within(
        &self,
        mut ids: Vec<ChunkId>,
        bytes: usize,
    ) -> Result<HashMap<ChunkId, Fetched>> {
        let mut seen = HashSet::new();
        ids.retain(|id| seen.insert(*id));
        let mut found: HashMap<ChunkId, Fetched> = HashMap::with_capacity(ids.len());
        if let Some(fetched) = &self.fetched {
            found.extend(ids.iter().filter_map(|id| Some((*id, fetched.get(id)?.clone()))));
            ids.retain(|id| !fetched.contains_key(id));
        }
        let mut budget = bytes;
        for batch in ids.chunks(IDS_PER_QUERY) {
            let answers = self.source.fetch_within(batch, budget).await?;
            if answers.len() != batch.len() {
                return Err(RestoreError::Protocol(
                    "the number of blobs differs from the number of IDs",
                ));
            }
            for (id, answer) in batch.iter().zip(answers) {
                let Some((blob, pack)) = answer else { continue };
                budget = budget.saturating_sub(blob.len());
                found.insert(*id, (blob, pack));
            }
        }
        Ok(found)
    }

    /// Blocks until `work` completes. Must not be called on a runtime thread.
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Runs blocking or CPU-bound work with a new opener on the blocking thread pool.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut BlobOpener) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reader, span) = (self.clone(), tracing::Span::current());
        tokio::task::spawn_blocking(move || {
            let _entered = span.enter();
            work(&mut reader.opener()?)
        })
        .await
        .map_err(|_| RestoreError::Worker)?
    }
}

/// Fetches and decrypts blobs on one thread. Its methods block, so they must not be called on a runtime thread.
pub struct BlobOpener {
    reader: ChunkReader,
    opener: Opener,
    /// A reusable buffer for decrypted nodes.
    raw: Vec<u8>,
}

impl BlobOpener {
    /// The reader that created this opener.
    pub fn reader(&self) -> &ChunkReader {
        &self.reader
    }

    /// Fetches blobs by ID, requesting each only once. Blobs beyond `bounds::FETCH_BYTES` are omitted and are fetched
    /// when they are opened.
    ///
    /// # Errors
    /// If the source fails. A blob that is not stored is omitted without an error.
    pub fn fetch(&self, ids: impl IntoIterator<Item = ChunkId>) -> Result<HashMap<ChunkId, Fetched>> {
        self.fetch_within(ids, FETCH_BYTES)
    }

    /// Like `fetch`, but limits the total size of the blobs to `bytes`.
    pub fn fetch_within(
        &self,
        ids: impl IntoIterator<Item = ChunkId>,
        bytes: usize,
    ) -> Result<HashMap<ChunkId, Fetched>> {
        self.reader
            .wait(self.reader.fetch_within(ids.into_iter().collect(), bytes))
    }

    /// Returns the IDs that are not stored.
    pub fn missing(&self, ids: &[ChunkId]) -> Result<HashSet<ChunkId>> {
        Ok(self
            .reader
            .wait(self.reader.source.missing(ids))?
            .into_iter()
            .collect())
    }

    /// The error for a chunk that the source did not return.
    pub(crate) fn why_missing(&self, id: ChunkId) -> RestoreError {
        self.reader.source.why_missing(id)
    }

    /// Fetches one blob, without a size limit.
    fn fetch_one(&self, id: ChunkId) -> Result<Option<Fetched>> {
        Ok(self.fetch_within([id], usize::MAX)?.remove(&id))
    }

    /// Decrypts a chunk into `raw`. The blob is fetched if `fetched` is `None`, and other copies are tried if it is
    /// corrupt.
    pub fn open(&mut self, id: ChunkId, fetched: Option<&Fetched>, raw: &mut Vec<u8>) -> Result<BlobHeader> {
        Ok(self.open_sealed(id, fetched, raw)?.0)
    }

    /// Like [`Self::open`], and also returns the intact blob.
    pub(crate) fn open_sealed(
        &mut self,
        id: ChunkId,
        fetched: Option<&Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<(BlobHeader, bytes::Bytes)> {
        self.open_intact_copy(id, fetched, raw, Opener::open)
    }

    /// Calls `open` with each copy of a blob until one is intact. Returns its result and that copy.
    fn open_intact_copy<T>(
        &mut self,
        id: ChunkId,
        fetched: Option<&Fetched>,
        raw: &mut Vec<u8>,
        open: impl Fn(&mut Opener, ChunkId, &[u8], &mut Vec<u8>) -> std::result::Result<T, RepoError>,
    ) -> Result<(T, bytes::Bytes)> {
        let mut bad_packs = Vec::new();
        let mut fetched = match fetched {
            Some(fetched) => Some(fetched.clone()),
            None => self.fetch_one(id)?,
        };
        let mut last_error: Option<RepoError> = None;
        loop {
            let Some((blob, pack)) = fetched else {
                raw.clear();
                return Err(last_error.map_or_else(
                    || self.why_missing(id),
                    |reason| unreadable_error(id, bad_packs, reason),
                ));
            };
            let error = match open(&mut self.opener, id, &blob, raw) {
                Ok(opened) => return Ok((opened, blob)),
                Err(error) => error,
            };
            raw.clear();
            if !matches!(
                error.kind(),
                ErrorKind::Corrupt | ErrorKind::NotFound | ErrorKind::Unsupported
            ) {
                return Err(error.into());
            }
            // A flipped bit can look like a newer format version or an unknown key, so another copy may still be
            // intact.
            let is_new_pack = pack.is_some_and(|pack| !bad_packs.contains(&pack));
            if is_new_pack {
                bad_packs.extend(pack);
            }
            if !is_new_pack || bad_packs.len() >= COPIES_TRIED {
                return Err(unreadable_error(id, bad_packs, error));
            }
            tracing::warn!(chunk = %id, %error, pack = pack.map(tracing::field::display), "a copy of a blob is corrupt; trying another");
            last_error = Some(error);
            fetched = self
                .reader
                .runtime
                .block_on(self.reader.source.fetch_avoiding(id, &bad_packs))?;
        }
    }

    /// Decrypts a data chunk and checks its length against the reference.
    pub fn open_data(
        &mut self,
        chunk: &ChunkRef,
        fetched: Option<&Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<()> {
        let header = self.open(chunk.id, fetched, raw)?;
        if header.kind == Kind::Data && raw.len() == chunk.len as usize {
            Ok(())
        } else {
            raw.clear();
            Err(RestoreError::BadTree(
                "a chunk does not have the length or kind recorded in its file",
            ))
        }
    }

    /// Decrypts a data chunk of unknown length, of which a segment uses only parts.
    pub(crate) fn open_any_data(&mut self, id: ChunkId, fetched: Option<&Fetched>) -> Result<Vec<u8>> {
        let mut raw = Vec::new();
        let header = self.open(id, fetched, &mut raw)?;
        ensure_data(&header).map(|()| raw)
    }

    /// Decrypts a data chunk of unknown length into `raw`, where the caller edits it through the returned hashes.
    pub(crate) fn open_to_edit(
        &mut self,
        id: ChunkId,
        fetched: Option<&Fetched>,
        raw: &mut Vec<u8>,
    ) -> Result<BlockHashes> {
        let ((header, hashes), _) = self.open_intact_copy(id, fetched, raw, Opener::open_to_edit)?;
        ensure_data(&header).map(|()| hashes)
    }

    /// The vault's keys.
    pub fn keys(&self) -> &VaultKeys {
        &self.reader.keys
    }

    /// Decrypts and decodes a node.
    pub fn open_node(&mut self, id: ChunkId, fetched: Option<&Fetched>) -> Result<Node> {
        let mut raw = std::mem::take(&mut self.raw);
        let outcome = self
            .open(id, fetched, &mut raw)
            .and_then(|header| Ok(Node::decode(header.kind, &header.links, &raw)?));
        self.raw = raw;
        outcome
    }

    /// Like [`Self::open_node`], for a node that must belong to a directory.
    pub(crate) fn open_dir_node(&mut self, id: ChunkId, fetched: Option<&Fetched>) -> Result<DirNode> {
        match self.open_node(id, fetched)? {
            Node::Dir(node) => Ok(node),
            Node::File(_) => Err(RestoreError::BadTree(
                "found a file node instead of a directory node",
            )),
        }
    }
}

fn ensure_data(header: &BlobHeader) -> Result<()> {
    if header.kind == Kind::Data {
        Ok(())
    } else {
        Err(RestoreError::BadTree("part of a file is not a data chunk"))
    }
}

/// The error to report when no copy can be opened. A missing key is not corruption, and affects all copies alike.
fn unreadable_error(id: ChunkId, packs: Vec<PackId>, reason: RepoError) -> RestoreError {
    if reason.kind() == ErrorKind::Corrupt {
        RestoreError::Damaged { id, packs, reason }
    } else {
        reason.into()
    }
}
