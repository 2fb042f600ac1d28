//! The directories that are being backed up. A directory is processed in sections, and is an entry in a section of its parent.
//!
//! Memory use depends on sections, not on directory size: each directory on the current path has a few open sections,
//! and only their entries and tasks are in memory.

use crate::{
    engine::state::dir_assembly::{DirAssembly, Slot},
    selection::git::StagedRead,
};
use holdfast_core::{ChunkId, PathLink};
use holdfast_repo::{Entry, EntryKind};
use parking_lot::Mutex;
use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The finished entries of the virtual top directory, one for each root.
pub(crate) type RootEntries = Vec<Option<Entry>>;

/// A directory that is being backed up.
pub(crate) struct Directory {
    /// The section and index of this directory's entry in its parent. `None` only for the virtual top directory.
    pub parent: Option<(Arc<Section>, u32)>,
    /// The index of the root that the directory belongs to.
    pub root: usize,
    /// The path relative to the root.
    pub relative_path: PathLink,
    /// The owner's user ID, which determines whether `O_NOATIME` can be used.
    pub owner: u32,
    /// The directory's node in the parent snapshot.
    pub previous: Option<ChunkId>,
    /// The device number, used to detect mount points.
    pub dev: u64,
    pub depth: usize,
    /// The directory's file count in the parent snapshot, if a disk appears to have been mounted here then but not now;
    /// otherwise 0.
    pub unmounted_files: u64,
    pub assembly: Mutex<DirAssembly>,
    /// Set if the directory is read in stages, as a Git directory is.
    pub staged: Mutex<Option<Box<StagedDirectory>>>,
}

impl Directory {
    /// Whether this is the virtual top directory, whose entries are the roots.
    pub fn is_top(&self) -> bool {
        self.parent.is_none()
    }

    /// Creates the directory for an unfinished entry, whose kind comes from `pending_dir`.
    pub fn for_entry(section: &Arc<Section>, index: u32, dev: u64, entry: &Entry) -> Arc<Self> {
        let parent = &section.directory;
        let (root, relative_path) = if parent.is_top() {
            (index as usize, PathLink::root(b""))
        } else {
            (parent.root, parent.relative_path.below(&entry.name))
        };
        let (previous, unmounted_files) = match entry.kind {
            EntryKind::Dir { node, files, .. } if node != NO_NODE => (Some(node), files),
            _ => (None, 0),
        };
        Arc::new(Self {
            parent: Some((Arc::clone(section), index)),
            root,
            relative_path,
            owner: entry.uid,
            previous,
            dev,
            depth: parent.depth + 1,
            unmounted_files,
            assembly: Mutex::default(),
            staged: Mutex::default(),
        })
    }

    /// Returns the path relative to the root.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(OsString::from_vec(self.relative_path.path()))
    }
}

/// A range of consecutive entries of a directory that are being backed up.
pub(crate) struct Section {
    pub directory: Arc<Directory>,
    /// The section's position among the sections of its directory.
    pub number: usize,
    /// One slot for each name. Tasks fill in the finished entries.
    pub slots: Mutex<Vec<Slot>>,
    /// The number of unfinished parts: one for each task, and one for the classification.
    pub pending: AtomicUsize,
}

impl Section {
    /// Creates a section whose entries are set later by `Section::start`.
    pub fn new(directory: &Arc<Directory>, number: usize) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            number,
            slots: Mutex::default(),
            pending: AtomicUsize::new(1),
        })
    }

    /// Creates the virtual section whose entries are the roots. Each root counts as one part.
    pub fn for_roots(top: &Arc<Directory>, roots: usize) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(top),
            number: 0,
            slots: Mutex::default(),
            pending: AtomicUsize::new(roots),
        })
    }

    /// Returns the index of an entry's root, and the entry's path relative to that root.
    pub fn locate(&self, index: u32, name: &[u8]) -> (usize, PathBuf) {
        if self.directory.is_top() {
            (index as usize, PathBuf::new())
        } else {
            let path = self.directory.path().join(OsStr::from_bytes(name));
            (self.directory.root, path)
        }
    }

    /// Returns a copy of the entry at `index`.
    pub fn entry(&self, index: u32) -> Slot {
        self.slots.lock().get(index as usize).cloned().flatten()
    }

    /// Sets the entry at `index`. `None` omits it from the snapshot.
    pub fn fill(&self, index: u32, entry: Option<Entry>) {
        if let Some(slot) = self.slots.lock().get_mut(index as usize) {
            *slot = entry;
        }
    }

    /// Takes the entries, or returns `None` if any part is unfinished.
    pub fn take_finished(&self) -> Option<Vec<Slot>> {
        if self.pending.load(Ordering::Acquire) != 0 {
            return None;
        }
        Some(std::mem::take(&mut *self.slots.lock()))
    }
}

/// The progress of a directory that is read in stages.
pub(crate) struct StagedDirectory {
    pub read: StagedRead,
    /// The entries of the finished stages.
    pub entries: Vec<Entry>,
    /// Whether the current stage is the last.
    pub is_last: bool,
}

impl StagedDirectory {
    pub fn new(read: StagedRead) -> Self {
        Self {
            read,
            entries: Vec::new(),
            is_last: false,
        }
    }

    /// Takes all entries, sorted by name.
    pub fn take_slots(&mut self) -> Vec<Slot> {
        self.entries.sort_by(|a, b| a.name.cmp(&b.name));
        self.entries.drain(..).map(Some).collect()
    }
}

/// Placeholder for the node of a directory that is not in the parent snapshot.
pub(crate) const NO_NODE: ChunkId = ChunkId([0; 32]);
