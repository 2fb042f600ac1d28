//! Stream input: data that can be read only once, such as a socket or a command's output.
//!
//! Each stream becomes a tree that consists of one file, or a file of a received tree. It is chunked, deduplicated and
//! compared with its previous version like any large file, but a read error fails the whole run.

use super::{
    changed_blocks::{self, ChangedBlocks},
    changed_pages::audit_segment,
    cutter::Cutter,
    density::{Method, Probe},
    old_file::OldFile,
    store_chunk::Sink,
};
use crate::{
    engine::{
        content::stream_input::{StreamOptions, fill, fill_exactly},
        shared::Shared,
        state::{
            large_file::{LargeFile, PendingFile, PendingStream, StreamState},
            tree::Section,
        },
        stats::add,
    },
    selection::ROOTS_MAX,
};
use holdfast_core::{ChunkId, Clock as _, Result, SystemClock, fault, limits::SEGMENT_LEN};
use holdfast_repo::{Content, DirBuilder, Entry, EntryKind, Strategy, Timestamp, VaultKeys};
use std::{io::Read, sync::Arc, time::Duration};

/// How often a producer checks whether other workers have stored the last pieces of a file.
const PIECE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Small files are stored in batches of at most this size and count, each with one deduplication lookup.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_FILES: usize = 256;

/// Writes the streams of a snapshot. It runs on a worker thread and may block.
pub type StreamProducer = Box<dyn FnOnce(&mut StreamWriter<'_>) -> Result<()> + Send>;

/// Adds streams to a snapshot.
pub struct StreamWriter<'w> {
    pub(crate) shared: &'w Shared,
    pub(crate) sink: &'w mut Sink,
    pub(crate) top: Arc<Section>,
}

impl StreamWriter<'_> {
    /// Stores `input` as a file at the absolute `path`, readable only by the agent's user.
    ///
    /// `input` must return an error, not end of file, if its data is truncated.
    ///
    /// # Errors
    /// `Io` with the reader's error. The run then fails even if the producer ignores the error.
    pub fn stream(&mut self, path: &str, mut input: impl Read) -> Result<()> {
        let shared = self.shared;
        let file = self.pending_file();
        // Register the stream first, so that the run fails if the producer ignores an error.
        self.register(path, StreamState::Reading(PendingFile(Arc::clone(&file.0))))?;
        let mut trees = shared.settings.parent.iter();
        let options = StreamOptions {
            path,
            size: None,
            previous: trees
                .find(|tree| tree.path == path.as_bytes())
                .map(|tree| &tree.entry),
            method: Method::Samples,
            relation: None,
        };
        self.read_into(&file, &options, file_entry(0), None, &mut input)
    }

    /// Stores a batch of small files, and empties it.
    pub(crate) fn store_batch(&mut self, batch: &mut Vec<(ChunkId, Vec<u8>)>) -> Result<()> {
        let chunks: Vec<_> = batch.iter().map(|(id, bytes)| (*id, &bytes[..])).collect();
        self.sink.store_chunks(self.shared, &chunks)?;
        batch.clear();
        Ok(())
    }

    pub(crate) fn store_batch_if_full(&mut self, batch: &mut Vec<(ChunkId, Vec<u8>)>) -> Result<()> {
        let batch_bytes: usize = batch.iter().map(|(_, bytes)| bytes.len()).sum();
        if batch.len() >= BATCH_FILES || batch_bytes >= BATCH_BYTES {
            self.store_batch(batch)?;
        }
        Ok(())
    }

    /// Adds an entry to a directory, and stores the nodes that this completes.
    pub(crate) fn push_entry(&mut self, dir: &mut DirBuilder<Arc<VaultKeys>>, entry: &Entry) -> Result<()> {
        dir.push(entry)?;
        for node in dir.take_nodes() {
            self.sink.store_node(self.shared, node)?;
        }
        Ok(())
    }

    /// Stores a directory's remaining nodes, and returns the kind of its entry.
    pub(crate) fn finish_directory(&mut self, dir: DirBuilder<Arc<VaultKeys>>) -> Result<EntryKind> {
        let built = dir.finish()?;
        for node in built.nodes {
            self.sink.store_node(self.shared, node)?;
        }
        add(&self.shared.stats.dirs, 1);
        Ok(EntryKind::Dir {
            node: built.id,
            files: built.files,
            bytes: built.bytes,
        })
    }

    /// Reads a file of any size, and completes `entry` with its content.
    pub(crate) fn read_large(
        &mut self,
        options: &StreamOptions<'_>,
        entry: Entry,
        input: &mut dyn Read,
    ) -> Result<PendingFile> {
        let file = self.pending_file();
        self.read_into(&file, options, entry, None, input)?;
        Ok(file)
    }

    /// As [`Self::read_large`], for a relation file of known size whose input holds only the changed blocks.
    pub(crate) fn read_changes(
        &mut self,
        options: &StreamOptions<'_>,
        entry: Entry,
        changes: ChangedBlocks<'_>,
        input: &mut dyn Read,
    ) -> Result<PendingFile> {
        let file = self.pending_file();
        self.read_into(&file, options, entry, Some(changes), input)?;
        Ok(file)
    }

    /// Reads and counts a file that is stored as one chunk. The caller stores the returned bytes.
    pub(crate) fn read_small(&self, options: &StreamOptions<'_>, input: &mut dyn Read) -> Result<Vec<u8>> {
        let (shared, size, mut bytes) = (self.shared, options.size.unwrap_or(0), Vec::new());
        fill(shared, options.path, input, &mut bytes, size as usize)?;
        if let Some(relation) = &options.relation {
            relation.check_once(0, &bytes);
        }
        shared.density.count(options.method, size, false);
        shared.density.examine(options.method, &bytes);
        add(&shared.stats.files, 1);
        add(&shared.stats.bytes, size);
        add(&shared.stats.bytes_read, size);
        Ok(bytes)
    }

    /// Returns a file's entry once all its pieces are stored. This thread helps, because it may be the only worker.
    pub(crate) fn wait_for(&mut self, file: &PendingFile) -> Result<Entry> {
        loop {
            self.shared.check_cancelled()?;
            if let Some(entry) = file.take_entry() {
                return Ok(entry);
            }
            match self.shared.queue.take_piece() {
                Some(piece) => piece.store(self.shared, self.sink)?,
                None => std::thread::park_timeout(PIECE_POLL_INTERVAL),
            }
        }
    }

    /// Creates a section with a single slot, which receives a file's entry once all pieces are stored.
    fn pending_file(&self) -> PendingFile {
        let section = Section::for_roots(&self.top.directory, 1);
        *section.slots.lock() = vec![None];
        PendingFile(section)
    }

    fn read_into(
        &mut self,
        target: &PendingFile,
        options: &StreamOptions<'_>,
        entry: Entry,
        changes: Option<ChangedBlocks<'_>>,
        input: &mut dyn Read,
    ) -> Result<()> {
        let shared = self.shared;
        let file = LargeFile::new(&target.0, 0, None);
        let old = match options.previous.map(|entry| &entry.kind) {
            Some(EntryKind::File { content, .. }) => OldFile::new(content),
            _ => OldFile::new(&Content::Inline(Vec::new())),
        };
        let strategy = match options.relation {
            Some(_) => Strategy::Fixed,
            None => Strategy::ContentDefined,
        };
        let mut window = std::mem::take(&mut self.sink.window);
        let mut cutter = Cutter {
            shared,
            sink: self.sink,
            file: &file,
            strategy,
            keeps_signatures: true,
            is_database: options.relation.is_some(),
            old,
            probe: Probe::new(options.method),
            next_piece: 0,
            offset: 0,
        };
        let end = options.size.unwrap_or(u64::MAX);
        if let Some(changes) = changes {
            changed_blocks::read(&mut cutter, options, end, changes, input)?;
        } else if let Some(relation) = &options.relation {
            while cutter.offset < end {
                let wanted = (end - cutter.offset).min(SEGMENT_LEN as u64) as usize;
                let mut bytes = shared.buffers.take(SEGMENT_LEN);
                fill_exactly(shared, options.path, input, &mut bytes, wanted)?;
                relation.check_once(cutter.offset, &bytes);
                audit_segment(&mut cutter, &**relation, &bytes)?;
                cutter.dispatch_piece(bytes, vec![wanted as u32])?;
            }
        } else {
            cutter.read_content_defined(end, &mut window, |_, bytes, wanted| {
                fill(shared, options.path, input, bytes, wanted)
            })?;
        }
        let size = cutter.offset;
        shared.density.count(options.method, size, false);
        shared.density.add(&cutter.probe, size);
        self.sink.window = window;
        let kind = EntryKind::File {
            size,
            strategy,
            content: Content::Inline(Vec::new()),
        };
        file.finish_reading(shared, self.sink, Entry { kind, ..entry })
    }

    /// Adds a tree whose chunks and nodes have been stored.
    pub fn add_tree(&self, path: &str, entry: Entry) -> Result<()> {
        self.register(path, StreamState::Stored(Box::new(entry)))
    }

    fn register(&self, path: &str, state: StreamState) -> Result<()> {
        let mut streams = self.shared.streams.lock();
        if streams.len() == ROOTS_MAX || streams.iter().any(|stream| stream.path == path) {
            return Err(fault::invalid(format!(
                "cannot add {path}: a snapshot holds at most {ROOTS_MAX} streams, each with its own path"
            )));
        }
        streams.push(PendingStream {
            path: path.into(),
            state,
        });
        Ok(())
    }
}

pub(crate) fn whole_seconds(secs: i64) -> Timestamp {
    Timestamp { secs, nanos: 0 }
}

/// Returns the entry of a generated file that only the agent's user can read. Its content is set later.
pub(crate) fn file_entry(size: u64) -> Entry {
    Entry {
        name: Vec::new(),
        mode: 0o600,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        mtime: whole_seconds((SystemClock.wall() / 1000).cast_signed()),
        ctime: Timestamp::default(),
        inode: 0,
        changed_while_read: false,
        is_sparse: false,
        kind: EntryKind::File {
            size,
            strategy: Strategy::ContentDefined,
            content: Content::Inline(Vec::new()),
        },
        attributes: None,
    }
}
