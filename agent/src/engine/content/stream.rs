//! Stream input: data that can be read only once, such as a socket or a command's output.
//!
//! Each stream becomes a tree that consists of one file. It is chunked, deduplicated and compared
//! with its previous version like any large file, but a read error fails the whole run.

use super::{
    cutter::Cutter,
    density::{Method, Probe},
    large_file::LargeFile,
    old_file::OldFile,
    store_chunk::Sink,
};
use crate::{
    engine::{Shared, walk::section::Section},
    error::{AgentError, Result},
    selection::ROOTS_MAX,
};
use holdfast_core::{Clock as _, SystemClock};
use holdfast_repo::{Content, Entry, EntryKind, RootTree, Strategy, Timestamp};
use std::{io::Read, path::Path, sync::Arc};

/// Writes the streams of a snapshot. It runs on a worker thread and may block.
pub type StreamProducer = Box<dyn FnOnce(&mut StreamWriter<'_>) -> Result<()> + Send>;

/// Adds streams to a snapshot.
pub struct StreamWriter<'w> {
    pub(crate) shared: &'w Shared,
    pub(crate) sink: &'w mut Sink,
    pub(crate) top: Arc<Section>,
}

/// A stream whose pieces other workers may still be storing.
pub(crate) struct PendingStream {
    path: String,
    state: State,
}

enum State {
    Reading(Arc<Section>),
    Stored(Box<Entry>),
}

impl PendingStream {
    pub(crate) fn finish(self) -> Result<RootTree> {
        let entry = match self.state {
            State::Reading(section) => section.take_finished().and_then(|mut entries| entries.pop()?),
            State::Stored(entry) => Some(*entry),
        };
        let entry =
            entry.ok_or_else(|| AgentError::Internal(format!("stream {} is incomplete", self.path)))?;
        Ok(RootTree {
            path: self.path.into_bytes(),
            entry,
        })
    }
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
        // A section with a single slot receives the stream's entry once all pieces are stored.
        let section = Section::for_roots(&self.top.directory, 1);
        *section.slots.lock() = vec![None];
        self.register(path, State::Reading(Arc::clone(&section)))?;
        let file = LargeFile::new(&section, 0, None);
        let previous = shared
            .settings
            .parent
            .iter()
            .find(|tree| tree.path == path.as_bytes());
        let old = match previous.map(|tree| &tree.entry.kind) {
            Some(EntryKind::File { content, .. }) => OldFile::new(content),
            _ => OldFile::new(&Content::Inline(Vec::new())),
        };
        let mut window = std::mem::take(&mut self.sink.window);
        let mut cutter = Cutter {
            shared,
            sink: self.sink,
            file: &file,
            strategy: Strategy::ContentDefined,
            keeps_signatures: true,
            old,
            probe: Probe::new(Method::Samples),
            next_piece: 0,
            offset: 0,
        };
        cutter.read_content_defined(u64::MAX, &mut window, |_, bytes, wanted| {
            fill(shared, path, &mut input, bytes, wanted)
        })?;
        let size = cutter.offset;
        shared.density.count(Method::Samples, size, false);
        shared.density.add(&cutter.probe, size);
        self.sink.window = window;
        file.finish_reading(shared, self.sink, file_entry(size))
    }

    /// Adds a tree whose chunks and nodes have been stored.
    pub(crate) fn add_tree(&self, path: &str, entry: Entry) -> Result<()> {
        self.register(path, State::Stored(Box::new(entry)))
    }

    fn register(&self, path: &str, state: State) -> Result<()> {
        let mut streams = self.shared.streams.lock();
        if streams.len() == ROOTS_MAX || streams.iter().any(|stream| stream.path == path) {
            return Err(AgentError::Invalid(format!(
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

/// Reads from `input` until `bytes` has `wanted` bytes, observing the rate limit. Returns whether the input ended.
fn fill(
    shared: &Shared,
    path: &str,
    input: &mut dyn Read,
    bytes: &mut Vec<u8>,
    wanted: usize,
) -> Result<bool> {
    bytes.reserve_exact(wanted.saturating_sub(bytes.len()));
    while bytes.len() < wanted {
        let limit = shared.settings.limits.read.piece(wanted - bytes.len());
        let read = input.take(limit as u64).read_to_end(bytes);
        shared.check_cancelled()?;
        let len = read.map_err(AgentError::io("read", Path::new(path)))?;
        shared.throttle_read(len);
        if len < limit {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the entry of a generated file that only the agent's user can read. Its content is set later.
pub(crate) fn file_entry(size: u64) -> Entry {
    Entry {
        name: Vec::new(),
        mode: 0o600,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        mtime: Timestamp {
            secs: (SystemClock.wall() / 1000).cast_signed(),
            nanos: 0,
        },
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
