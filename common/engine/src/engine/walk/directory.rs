//! Backs up one directory: lists its names, compares them section by section with the parent snapshot's entries, queues
//! the resulting tasks and assembles the directory's nodes.
//!
//! A *root* here is a backup root: one of the paths that the source lists. A [`Section`] is a range of consecutive
//! names that is processed as a unit. A *node* is a stored block of directory entries.

use super::{
    classify::pending_dir,
    entries::{entry_from_stat, file_kind},
    listing::{read_names, reusable_buffer},
    staged::next_stage,
};
use crate::engine::{
    content::store_chunk::Sink,
    inspect::attributes::{FileAttributes, Handle},
    shared::Shared,
    state::{
        dir_assembly::StartedSection,
        listing::Listing,
        queue::Task,
        tree::{Directory, Section, StagedDirectory},
    },
    stats::add,
};
use holdfast_core::{Names, PathLink, Result, fault, limits::ROOT_EXCLUDES_LEN_MAX};
use parking_lot::Mutex;
use std::{os::fd::AsFd as _, path::Path, sync::Arc};

impl Directory {
    /// Creates the virtual top directory, whose entries are the roots. Returns its section and one task for each root.
    pub fn top(shared: &Shared) -> (Arc<Section>, Vec<Task>) {
        let top = Arc::new(Self {
            parent: None,
            root: 0,
            relative_path: PathLink::root(b""),
            owner: 0,
            previous: None,
            dev: 0,
            depth: 0,
            unmounted_files: 0,
            assembly: Mutex::default(),
            staged: Mutex::default(),
        });
        let roots = &shared.settings.selection.roots;
        let mut slots = Vec::with_capacity(roots.len());
        let section = Section::for_roots(&top, roots.len());
        let mut tasks = Vec::with_capacity(roots.len());
        let mut excludes_budget = ROOT_EXCLUDES_LEN_MAX;
        for (index, root) in roots.iter().enumerate() {
            let previous = shared.settings.parent.iter().find(|tree| tree.path == root.path);
            let previous = previous.map(|tree| tree.entry.kind.clone());
            let (top_section, index) = (Arc::clone(&section), index as u32);
            if root.file.is_some() {
                let kind = file_kind(&root.stat, previous);
                slots.push(Some(entry_from_stat(Vec::new(), &root.stat, kind)));
                tasks.push(Task::ReadLarge(top_section, index));
            } else {
                let entry = entry_from_stat(b"root".to_vec(), &root.stat, pending_dir(previous.as_ref()));
                let attributes = FileAttributes::read(shared, Handle::Open(root.dir.as_fd()), true);
                let root_dir = Self::for_entry(&section, index, root.stat.st_dev, &entry);
                let mut entry = root_dir.add_attributes(shared, Path::new(""), entry, &root.stat, attributes);
                let excludes = root.rules.recorded(&mut excludes_budget);
                entry.attributes.get_or_insert_default().excludes = Some(excludes);
                slots.push(Some(entry));
                tasks.push(Task::List(top_section, index, root.stat.st_dev));
            }
        }
        *section.slots.lock() = slots;
        // The queue takes the last task first.
        tasks.reverse();
        (section, tasks)
    }

    /// Lists the directory at `index` of `parent`, reuses the unchanged entries and queues tasks for the others.
    pub fn list(shared: &Shared, sink: &mut Sink, parent: &Arc<Section>, index: u32, dev: u64) -> Result<()> {
        let entry = parent.entry(index);
        let entry = entry.ok_or_else(|| fault::internal("a directory has no entry"))?;
        let directory = Self::for_entry(parent, index, dev, &entry);
        tracing::debug!(target: "holdfast::phase", phase = "walk", path = %directory.path().display());
        let rules = &shared.settings.selection.roots[directory.root].rules;
        if let Some(read) = rules.staged_read(|| directory.path()) {
            directory.assembly.lock().start_single_section();
            return next_stage(shared, sink, &directory, StagedDirectory::new(read));
        }
        let mut names = std::mem::take(&mut sink.names);
        let dir = directory.open(shared).and_then(|dir| {
            read_names(shared, &directory, &dir, None, &mut names)?;
            Ok(dir)
        });
        let dir = match dir {
            Ok(dir) => Some(dir),
            Err(error) => {
                // A subdirectory that was deleted is only counted as vanished. A missing root is reported as a problem,
                // so that it is not mistaken for an empty directory in a complete backup.
                let path = directory.path();
                if error == rustix::io::Errno::NOENT && !path.as_os_str().is_empty() {
                    add(&shared.stats.files_vanished, 1);
                    sink.names = reusable_buffer(names);
                    parent.fill(index, None);
                    return parent.part_done(shared, sink);
                }
                directory.report_omitted(shared, &path, &error.to_string());
                // Discard any names that were read before the error.
                names.begin(0);
                None
            }
        };
        // Use several sections if the listing was cut off at the memory limit, or is too long for one.
        if names.is_cut() || names.len() > shared.settings.width.section {
            directory
                .assembly
                .lock()
                .start_listing(Listing::new(&shared.name_memory, names));
            return directory.start_next_section(shared, sink);
        }
        directory.assembly.lock().start_single_section();
        let all = 0..names.len();
        directory.start_section(shared, sink, 0, dir.as_ref(), &names, all)?;
        sink.names = reusable_buffer(names);
        Ok(())
    }

    /// Starts the next section of a large directory, or the next stage of a staged read. Only one such task per
    /// directory exists at a time.
    pub fn start_next_section(self: &Arc<Self>, shared: &Shared, sink: &mut Sink) -> Result<()> {
        let staged = self.staged.lock().take();
        if let Some(staged) = staged {
            return next_stage(shared, sink, self, *staged);
        }
        // If the previous listing was cut off and all its names are used up, list the names that follow.
        let resume_name = self.assembly.lock().take_resume_name();
        if let Some(after) = resume_name {
            let mut names = Names::default();
            let read = |names: &mut Names| read_names(shared, self, &self.open(shared)?, Some(&after), names);
            if let Err(error) = read(&mut names) {
                // Discard any names that were read before the error.
                names.begin(0);
                if error != rustix::io::Errno::NOENT {
                    self.report_omitted(shared, &self.path(), &error.to_string());
                }
            }
            self.assembly
                .lock()
                .start_listing(Listing::new(&shared.name_memory, names));
        }
        let started = self.assembly.lock().next_section(shared.settings.width.section);
        let started = started.ok_or_else(|| fault::internal("a directory has no remaining names"))?;
        let StartedSection {
            number,
            listing,
            range,
            has_next,
        } = started;
        if has_next {
            shared.queue.push_tasks(vec![Task::NextSection(Arc::clone(self))]);
        }
        let dir = match self.open(shared) {
            Ok(dir) => Some(dir),
            Err(rustix::io::Errno::NOENT) => {
                add(&shared.stats.files_vanished, range.len() as u64);
                None
            }
            Err(error) => {
                self.report_omitted(shared, &self.path(), &error.to_string());
                None
            }
        };
        self.start_section(shared, sink, number, dir.as_ref(), &listing.names, range)
    }
}
