//! The large files and streams whose pieces are being stored.

use crate::engine::state::{file_assembly::Assembly, hard_links::LinkKey, tree::Section};
use holdfast_core::{Result, fault};
use holdfast_repo::{Entry, RootTree, Segment, Strategy};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicUsize, Ordering},
};

/// A file whose pieces are being stored.
pub(crate) struct LargeFile {
    pub section: Arc<Section>,
    /// The index of the file's entry in `section`.
    pub index: u32,
    /// Set if other hard links to the file may be waiting for its entry.
    pub link: Option<LinkKey>,
    /// How many bytes the most recently matched content has moved: its new offset minus its old offset.
    pub shift: AtomicI64,
    /// Set by the reader when it has read the whole file.
    pub final_entry: Mutex<Option<Entry>>,
    pub assembly: Mutex<Assembly>,
    /// The number of pieces that are not stored yet, plus one until the reader has finished.
    pub pending: AtomicUsize,
}

impl LargeFile {
    pub fn new(section: &Arc<Section>, index: u32, link: Option<LinkKey>) -> Arc<Self> {
        Arc::new(Self {
            section: Arc::clone(section),
            index,
            link,
            shift: AtomicI64::new(0),
            final_entry: Mutex::default(),
            assembly: Mutex::default(),
            pending: AtomicUsize::new(1),
        })
    }

    /// Counts one more pending piece.
    pub fn begin_piece(&self) {
        self.pending.fetch_add(1, Ordering::AcqRel);
    }
}

/// A run of consecutive segments of a large file, held in memory.
pub(crate) struct Piece {
    pub file: Arc<LargeFile>,
    pub number: u32,
    /// The piece's offset in the file.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// The length of each segment in `bytes`.
    pub lens: Vec<u32>,
    pub strategy: Strategy,
    /// The segments at or near this offset in the previous version.
    pub old: Vec<OldSegment>,
    /// Whether signatures of the segments are kept for deltas against the next version.
    pub keeps_signatures: bool,
    /// Whether the file belongs to a database, whose segments may use fewer chunks.
    pub is_database: bool,
}

impl Piece {
    /// The size of the piece in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }
}

/// A segment of the previous version, with its offset.
#[derive(Debug, Clone)]
pub(crate) struct OldSegment {
    pub offset: u64,
    pub segment: Arc<Segment>,
}

impl OldSegment {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.segment.len())
    }
}

/// A stream whose pieces other workers may still be storing.
pub(crate) struct PendingStream {
    pub path: String,
    pub state: StreamState,
}

/// A file that was read, but whose pieces other workers may still be storing.
pub(crate) struct PendingFile(pub Arc<Section>);

impl PendingFile {
    pub fn take_entry(&self) -> Option<Entry> {
        self.0.take_finished().and_then(|mut entries| entries.pop()?)
    }
}

pub(crate) enum StreamState {
    Reading(PendingFile),
    Stored(Box<Entry>),
}

impl PendingStream {
    pub fn finish(self) -> Result<RootTree> {
        let entry = match self.state {
            StreamState::Reading(file) => file.take_entry(),
            StreamState::Stored(entry) => Some(*entry),
        };
        let entry = entry.ok_or_else(|| fault::internal(format!("stream {} is incomplete", self.path)))?;
        Ok(RootTree {
            path: self.path.into_bytes(),
            entry,
        })
    }
}
