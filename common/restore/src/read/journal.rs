//! Read access to a source's journal. Files are looked up by name; each is listed in the root object of one journal
//! page.
//!
//! A *range entry* is a file that holds a range of a stream. Range entries are kept apart from the archived files.

mod grpc_roots;

pub use grpc_roots::GrpcJournalRoots;

use super::ahead::fetch_file;
use crate::{
    BlobOpener, ChunkReader, ExpiredRanges, RestoreError, Result, Snapshot, StreamReader, StreamTail,
};
use async_trait::async_trait;
use holdfast_core::{ChunkId, SnapshotId, SourceRef, UnixMillis, is_range_entry};
use holdfast_repo::{EntryKind, Root, VaultKeys};
use std::{any::Any, collections::BTreeMap, io::Write, sync::Arc};

/// Maximum number of cached pages. Files are read in name order, and therefore mostly page by page.
const CACHED_PAGES_MAX: usize = 64;

/// The hash used to compare the content of journal files. It is computed from a file's length and chunk IDs.
pub fn journal_content(keys: &VaultKeys, len: u64, ids: &[ChunkId]) -> [u8; 32] {
    let mut all = len.to_le_bytes().to_vec();
    ids.iter().for_each(|id| all.extend_from_slice(id.as_bytes()));
    *keys.data_id(&all).as_bytes()
}

/// Provides the root objects of journal pages, decrypted with the vault's keys.
#[async_trait]
pub trait JournalRoots: Send + Sync {
    /// Returns the root of a page.
    async fn root(&self, page: SnapshotId) -> Result<Root>;
}

/// Files that a kind assembles from the streams of a journal. They take precedence over stored files of the same name.
pub trait DerivedFiles: Any + Send + Sync {
    /// The time of the last record in a file; `None` if it is not one of these files.
    fn written_at(&self, name: &str) -> Option<UnixMillis>;

    /// Writes the content of one of these files to `out`. Blocks the thread.
    fn write(
        &self,
        journal: &Journal,
        opener: &mut BlobOpener,
        name: &str,
        out: &mut dyn Write,
    ) -> Result<u64>;
}

/// A file of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalFile {
    /// The length in bytes.
    pub len: u64,
    /// The page that lists it.
    pub page: SnapshotId,
    /// When the file was archived.
    pub kept_at: UnixMillis,
}

/// A file of a journal whose page and blobs were read ahead.
pub(crate) struct FetchedFile {
    name: String,
    page: Snapshot,
    reader: ChunkReader,
}

impl FetchedFile {
    /// Like [`Journal::read`].
    pub(crate) fn read(self, max: usize) -> Result<Vec<u8>> {
        read_from(&self.page, &mut self.reader.opener()?, &self.name, max)
    }
}

fn read_from(page: &Snapshot, opener: &mut BlobOpener, name: &str, max: usize) -> Result<Vec<u8>> {
    let path = format!("/{name}");
    page.read_small(opener, path.as_bytes(), max)?
        .ok_or_else(|| RestoreError::NoSuchPath(path.into_bytes()))
}

/// A readable journal. Cheap to clone.
#[derive(Clone)]
pub struct Journal {
    source: SourceRef,
    files: Arc<BTreeMap<String, JournalFile>>,
    range_entries: Arc<BTreeMap<String, JournalFile>>,
    derived: Option<Arc<dyn DerivedFiles>>,
    tail: Arc<StreamTail>,
    expired: Option<ExpiredRanges>,
    successor: Option<Arc<Self>>,
    roots: Arc<dyn JournalRoots>,
    reader: ChunkReader,
    page_cache: Arc<parking_lot::Mutex<BTreeMap<SnapshotId, Snapshot>>>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Journal({}, {} files)", self.source, self.files.len())
    }
}

impl Journal {
    /// Creates the journal of a source from its file listing.
    pub fn new(
        source: SourceRef,
        files: BTreeMap<String, JournalFile>,
        roots: Arc<dyn JournalRoots>,
        reader: ChunkReader,
    ) -> Self {
        let (range_entries, files) = files.into_iter().partition(|(name, _)| is_range_entry(name));
        Self {
            source,
            files: Arc::new(files),
            range_entries: Arc::new(range_entries),
            derived: None,
            tail: Arc::default(),
            expired: None,
            successor: None,
            roots,
            reader,
            page_cache: Arc::default(),
        }
    }

    /// Adds the stream tail and the ranges that retention has deleted. The tail must have been read before the files
    /// were listed.
    #[must_use]
    pub fn with_tail(mut self, tail: Arc<StreamTail>, expired: Option<ExpiredRanges>) -> Self {
        (self.tail, self.expired) = (tail, expired);
        self
    }

    /// Adds the following generations, oldest first. Their roots must include the pages of all earlier ones.
    #[must_use]
    pub fn with_successors(mut self, later: impl IntoIterator<Item = Self>) -> Self {
        let mut later = later.into_iter();
        self.successor = later
            .next()
            .map(|next| Arc::new(next.with_successors(Vec::from_iter(later))));
        self
    }

    /// The following generations, oldest first, as far as they were added.
    pub fn successors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(self.successor.as_deref(), |journal| journal.successor.as_deref())
    }

    /// Returns this generation without its successors, and with the selected files of the one before it.
    #[must_use]
    pub fn inheriting(&self, earlier: &Self, is_inherited: impl Fn(&str) -> bool) -> Self {
        let merge = |own: &BTreeMap<String, JournalFile>, earlier: &BTreeMap<String, JournalFile>| {
            let all = earlier.iter().filter(|(name, _)| is_inherited(name)).chain(own);
            Arc::new(all.map(|(name, file)| (name.clone(), *file)).collect())
        };
        Self {
            files: merge(&self.files, &earlier.files),
            range_entries: merge(&self.range_entries, &earlier.range_entries),
            successor: None,
            ..self.clone()
        }
    }

    /// Adds derived files. `files` is the listing that includes them.
    #[must_use]
    pub fn with_derived(self, files: BTreeMap<String, JournalFile>, derived: impl DerivedFiles) -> Self {
        Self {
            files: Arc::new(files),
            derived: Some(Arc::new(derived)),
            ..self
        }
    }

    /// The argument of [`Self::with_derived`], if it has this type.
    pub fn derived<T: DerivedFiles>(&self) -> Option<&T> {
        (self.derived.as_deref()? as &dyn Any).downcast_ref()
    }

    fn deriving(&self, name: &str) -> Option<&dyn DerivedFiles> {
        self.derived
            .as_deref()
            .filter(|derived| derived.written_at(name).is_some())
    }

    /// A reader for the journal's streams. Creating one sorts the range entries and frames, so keep it for several
    /// reads.
    pub fn streams(&self) -> StreamReader {
        StreamReader::new(self.clone())
    }

    pub fn source(&self) -> &SourceRef {
        &self.source
    }

    pub fn range_entries(&self) -> &BTreeMap<String, JournalFile> {
        &self.range_entries
    }

    pub fn tail(&self) -> &StreamTail {
        &self.tail
    }

    pub fn expired(&self) -> Option<ExpiredRanges> {
        self.expired
    }

    /// The reader for the journal's chunks.
    pub fn reader(&self) -> &ChunkReader {
        &self.reader
    }

    /// The journal's files by name, without the range entries.
    pub fn files(&self) -> &BTreeMap<String, JournalFile> {
        &self.files
    }

    /// Reads a file of at most `max` bytes. Blocks the thread.
    pub fn read(&self, opener: &mut BlobOpener, name: &str, max: usize) -> Result<Vec<u8>> {
        read_from(&self.page(name)?, opener, name, max)
    }

    /// Fetches the page and the blobs of a file. The listed length of the file bounds the memory that this takes.
    pub(crate) async fn fetch(self, name: String) -> Result<FetchedFile> {
        let file = self.listed(&name)?;
        let page = self.load_page(file.page).await?;
        let path = format!("/{name}").into_bytes();
        let tree = page.root().sealed.trees.iter().find(|tree| tree.path == path);
        let kind = tree.map(|tree| &tree.entry.kind);
        let reader = match kind {
            Some(EntryKind::File { size, content, .. }) if *size <= file.len => {
                fetch_file(&self.reader, content, *size as usize).await?
            }
            _ => self.reader.clone(),
        };
        Ok(FetchedFile { name, page, reader })
    }

    /// The summary of a range entry, if it has one. Only the entry's page is fetched.
    pub(crate) async fn summary(self, name: String) -> Result<Option<Vec<u8>>> {
        let id = self.listed(&name)?.page;
        let page = self.load_page(id).await?;
        let summary = page.root().sealed.summary(format!("/{name}").as_bytes());
        Ok(summary.map(<[u8]>::to_vec))
    }

    /// Writes the content of a file to `out`. Blocks the thread.
    pub fn write(&self, opener: &mut BlobOpener, name: &str, out: &mut dyn Write) -> Result<u64> {
        match self.deriving(name) {
            Some(derived) => derived.write(self, opener, name, out),
            None => self.write_stored(opener, name, out),
        }
    }

    /// Like [`Self::write`], but ignores derived files.
    pub fn write_stored(&self, opener: &mut BlobOpener, name: &str, out: &mut dyn Write) -> Result<u64> {
        let page = self.page(name)?;
        page.write_file(opener, format!("/{name}").as_bytes(), out)
    }

    /// An upper bound on the time at which the server last wrote to a file. Blocks the thread.
    pub fn written_at(&self, name: &str) -> Result<Option<UnixMillis>> {
        if let Some(derived) = self.deriving(name) {
            return Ok(derived.written_at(name));
        }
        let times = self.file_times(name)?;
        Ok(times.map(|(modified_at, kept_at)| modified_at.min(kept_at)))
    }

    /// By how many milliseconds a file's modification time is later than its arrival, which shows how far the source's
    /// clock is ahead. Blocks the thread.
    pub fn clock_lead(&self, name: &str) -> Result<u64> {
        let times = self.file_times(name)?;
        Ok(times.map_or(0, |(modified_at, kept_at)| modified_at.saturating_sub(kept_at)))
    }

    /// A file's modification time and the time of its arrival.
    fn file_times(&self, name: &str) -> Result<Option<(UnixMillis, UnixMillis)>> {
        let (page, path) = (self.page(name)?, format!("/{name}"));
        let trees = &page.root().sealed.trees;
        let tree = trees.iter().find(|tree| tree.path == path.as_bytes());
        let tree_and_file = tree.zip(self.files.get(name));
        Ok(tree_and_file.map(|(tree, file)| (tree.entry.mtime.unix_millis(), file.kept_at)))
    }

    /// Fails unless the page that lists a file can be decrypted, and the file's chunks are stored. Only a streamed file is
    /// read. Blocks the thread.
    pub fn check_stored(&self, opener: &mut BlobOpener, name: &str) -> Result<()> {
        if self.deriving(name).is_some() {
            return self.write(opener, name, &mut std::io::sink()).map(drop);
        }
        self.page(name)?.check_file(opener, format!("/{name}").as_bytes())
    }

    fn listed(&self, name: &str) -> Result<JournalFile> {
        let file = self.files.get(name).or_else(|| self.range_entries.get(name));
        file.copied()
            .ok_or_else(|| RestoreError::NoSuchPath(name.as_bytes().to_vec()))
    }

    fn page(&self, name: &str) -> Result<Snapshot> {
        let id = self.listed(name)?.page;
        match self.cached_page(id) {
            Some(page) => Ok(page),
            None => self.reader.wait(self.fetch_page(id)),
        }
    }

    fn cached_page(&self, id: SnapshotId) -> Option<Snapshot> {
        self.page_cache.lock().get(&id).cloned()
    }

    async fn load_page(&self, id: SnapshotId) -> Result<Snapshot> {
        match self.cached_page(id) {
            Some(page) => Ok(page),
            None => self.fetch_page(id).await,
        }
    }

    async fn fetch_page(&self, id: SnapshotId) -> Result<Snapshot> {
        let root = self.roots.root(id).await?;
        // The page authenticates its own identity, so a file of another source cannot be substituted under this name.
        let clear = &root.clear;
        if !clear.is_journal || clear.snapshot != id || clear.source != self.source {
            return Err(RestoreError::Protocol(
                "received a different page from the one that lists the file",
            ));
        }
        let page = Snapshot::with_reader(root, self.reader.clone());
        let mut cache = self.page_cache.lock();
        if cache.len() >= CACHED_PAGES_MAX {
            cache.pop_first();
        }
        cache.insert(id, page.clone());
        Ok(page)
    }
}
