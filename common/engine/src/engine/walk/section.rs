//! A section is a range of consecutive names in a directory. One worker classifies the names and queues tasks for the
//! files and subdirectories. The worker that completes the last task finishes the section.

use crate::engine::{
    content::store_chunk::Sink,
    shared::Shared,
    state::{
        dir_assembly::Slot,
        queue::Task,
        tree::{Directory, Section},
    },
    stats::add,
};
use holdfast_core::{Result, count_of, limits};
use holdfast_repo::EntryKind;
use std::sync::{Arc, atomic::Ordering};

/// Maximum number of small files in one task: enough to fill a deduplication lookup, and few enough to share the work.
const BATCH_FILES: usize = 256;
/// Maximum total size of the small files in one task.
const BATCH_BYTES: u64 = 1 << 20;

/// The work that remains after a section's names are classified.
#[derive(Default)]
pub(crate) struct SectionTasks {
    /// The slot index and size of each file to read.
    pub files: Vec<(u32, u64)>,
    /// The slot index and device number of each subdirectory to list.
    pub dirs: Vec<(u32, u64)>,
}

impl Section {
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

    /// Queues a file from a batch again as a task of its own, so that the batch can continue.
    pub fn requeue_file(self: &Arc<Self>, shared: &Shared, index: u32) {
        self.pending.fetch_add(1, Ordering::AcqRel);
        shared
            .queue
            .push_tasks(vec![Task::ReadLarge(Arc::clone(self), index)]);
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

impl Directory {
    /// Records a finished section. Returns the directory's kind if the directory is now complete.
    pub fn finish_section(
        self: &Arc<Self>,
        shared: &Shared,
        sink: &mut Sink,
        number: usize,
        mut slots: Vec<Slot>,
    ) -> Result<Option<EntryKind>> {
        let mut staged = self.staged.lock().take();
        // A staged read collects the entries of all stages, and finishes them as one section after the last stage.
        if let Some(progress) = &mut staged {
            progress.entries.extend(slots.into_iter().flatten());
            if !progress.is_last {
                *self.staged.lock() = staged;
                shared.queue.push_tasks(vec![Task::NextSection(Arc::clone(self))]);
                return Ok(None);
            }
            slots = progress.take_slots();
        }
        let outcome = self.assembly.lock().finish_section(
            &shared.settings.keys,
            &shared.large_xattrs,
            number,
            slots,
        )?;
        if let (Some(staged), Some(EntryKind::Dir { node, .. })) = (staged, &outcome.kind) {
            staged.read.finish(self.previous == Some(*node));
        }
        // Store the nodes without holding the lock, because a full pack may wait for the network.
        for node in outcome.nodes {
            sink.store_node(shared, node)?;
        }
        if outcome.can_resume {
            shared.queue.push_tasks(vec![Task::NextSection(Arc::clone(self))]);
        }
        Ok(outcome.kind)
    }
}
