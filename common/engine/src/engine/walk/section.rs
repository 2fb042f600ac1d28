//! A section is a range of consecutive names in a directory. One worker classifies the names and queues tasks for the
//! files and subdirectories. The worker that completes the last task finishes the section.
//!
//! Memory use depends on sections, not on directory size: each directory on the current path has a few open sections,
//! and only their entries and tasks are in memory.

use super::directory::{Directory, Slot};
use crate::engine::{Shared, content::store_chunk::Sink, queue::Task, stats::add};
use holdfast_core::{Result, count_of, limits};
use holdfast_repo::{Entry, EntryKind};
use parking_lot::Mutex;
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Maximum number of small files in one task: enough to fill a deduplication lookup, and few enough to share the work.
const BATCH_FILES: usize = 256;
/// Maximum total size of the small files in one task.
const BATCH_BYTES: u64 = 1 << 20;

/// A range of consecutive entries of a directory that are being backed up.
pub(crate) struct Section {
    pub directory: Arc<Directory>,
    /// The section's position among the sections of its directory.
    number: usize,
    /// One slot for each name. Tasks fill in the finished entries.
    pub slots: Mutex<Vec<Slot>>,
    /// The number of unfinished parts: one for each task, and one for the classification.
    pending: AtomicUsize,
}

/// The work that remains after a section's names are classified.
#[derive(Default)]
pub(crate) struct SectionTasks {
    /// The slot index and size of each file to read.
    pub files: Vec<(u32, u64)>,
    /// The slot index and device number of each subdirectory to list.
    pub dirs: Vec<(u32, u64)>,
}

impl Section {
    /// Creates a section whose entries are set later by [`Self::start`].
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

    /// Sets the section's entries and queues the tasks that complete them.
    pub fn start(
        self: &Arc<Self>,
        shared: &Shared,
        sink: &mut Sink,
        slots: Vec<Slot>,
        tasks: SectionTasks,
    ) -> Result<()> {
        *self.slots.lock() = slots;
        self.queue_tasks(shared, tasks);
        self.part_done(shared, sink)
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

    /// Queues a file from a batch again as a task of its own, so that the batch can continue.
    pub fn requeue_file(self: &Arc<Self>, shared: &Shared, index: u32) {
        self.pending.fetch_add(1, Ordering::AcqRel);
        shared
            .queue
            .push_tasks(vec![Task::ReadLarge(Arc::clone(self), index)]);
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

    /// Marks one part as finished. The last part finishes the section, which may in turn finish its directory and the
    /// ancestors.
    pub fn part_done(self: &Arc<Self>, shared: &Shared, sink: &mut Sink) -> Result<()> {
        let mut section = Arc::clone(self);
        while section.pending.fetch_sub(1, Ordering::AcqRel) == 1 {
            let directory = &section.directory;
            let Some((parent, index)) = directory.parent.clone() else {
                return Ok(());
            };
            let slots = std::mem::take(&mut *section.slots.lock());
            let Some(kind) = directory.finish_section(shared, sink, section.number, slots)? else {
                return Ok(());
            };
            // Report a former mount point that is now empty. For a current mount point below a root, record the file
            // count instead, so that the controller can track a later loss.
            if directory.unmounted_files > 0 && matches!(kind, EntryKind::Dir { files: 0, .. }) {
                let reason = format!(
                    "a disk with {} appears to have been mounted there at the last backup, but is not mounted now",
                    count_of(directory.unmounted_files, "file")
                );
                directory.report_lost(shared, &directory.path(), directory.unmounted_files, &reason);
            } else if let EntryKind::Dir { files, .. } = kind
                && !parent.directory.is_top()
                && directory.dev != parent.directory.dev
            {
                directory.count_files(shared, &directory.path(), files, false);
            }
            if let Some(Some(entry)) = parent.slots.lock().get_mut(index as usize) {
                entry.kind = kind;
            }
            add(&shared.stats.dirs, 1);
            section = parent;
        }
        Ok(())
    }

    /// Takes the entries, or returns `None` if any part is unfinished.
    pub fn take_finished(&self) -> Option<Vec<Slot>> {
        if self.pending.load(Ordering::Acquire) != 0 {
            return None;
        }
        Some(std::mem::take(&mut *self.slots.lock()))
    }

    /// Queues one task for each subdirectory and each large file, and groups the small files into batches.
    fn queue_tasks(self: &Arc<Self>, shared: &Shared, tasks: SectionTasks) {
        let dirs = tasks.dirs.into_iter().rev();
        let mut queued: Vec<Task> = dirs
            .map(|(index, dev)| Task::List(Arc::clone(self), index, dev))
            .collect();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (index, size) in tasks.files {
            if size > limits::CHUNK_MIN as u64 {
                queued.push(Task::ReadLarge(Arc::clone(self), index));
                continue;
            }
            if batch.len() == BATCH_FILES || (batch_bytes + size > BATCH_BYTES && !batch.is_empty()) {
                queued.push(Task::ReadSmall(Arc::clone(self), std::mem::take(&mut batch)));
                batch_bytes = 0;
            }
            batch.push(index);
            batch_bytes += size;
        }
        if !batch.is_empty() {
            queued.push(Task::ReadSmall(Arc::clone(self), batch));
        }
        self.pending.fetch_add(queued.len(), Ordering::AcqRel);
        shared.queue.push_tasks(queued);
    }
}
