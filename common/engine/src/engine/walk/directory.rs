//! Backs up one directory: lists its names, compares them section by section with the parent snapshot's entries, queues
//! the resulting tasks and assembles the directory's nodes.
//!
//! A *root* here is a backup root: one of the paths that the source lists. A [`Section`] is a range of consecutive
//! names that is processed as a unit. A *node* is a stored block of directory entries.

use super::{
    classify::{Classifier, NO_NODE, pending_dir},
    dir_assembly::{DirAssembly, StartedSection},
    entries::{entry_from_stat, file_kind},
    listing::{Listing, read_names, reusable_buffer},
    section::{Section, SectionTasks},
    staged::{StagedDirectory, next_stage},
};
use crate::{
    engine::{
        Shared,
        content::store_chunk::Sink,
        inspect::attributes::{FileAttributes, Handle},
        queue::Task,
        record_problem,
        stats::add,
    },
    selection::open_beneath,
};
use holdfast_core::{
    ChunkId, Names, PathLink, Result, fault,
    limits::{LISTED_PROBLEMS_MAX, ROOT_EXCLUDES_LEN_MAX},
};
use holdfast_proto::v1::FileCount;
use holdfast_repo::{Entry, EntryKind};
use parking_lot::Mutex;
use rustix::fs::{OFlags, Stat};
use std::{
    ffi::{OsStr, OsString},
    ops::Range,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::{OsStrExt as _, OsStringExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

/// One position in a directory. It holds the entry for the snapshot, possibly still without its content, or `None` if
/// the entry is omitted.
pub(super) type Slot = Option<Entry>;

/// The finished entries of the virtual top directory, one for each root.
pub(crate) type RootEntries = Vec<Option<Entry>>;

/// A directory that is being backed up.
pub(crate) struct Directory {
    /// The section and index of this directory's entry in its parent. `None` only for the virtual top directory.
    pub parent: Option<(Arc<Section>, u32)>,
    /// The index of the root that the directory belongs to.
    pub root: usize,
    /// The path relative to the root.
    relative_path: PathLink,
    /// The owner's user ID, which determines whether `O_NOATIME` can be used.
    owner: u32,
    /// The directory's node in the parent snapshot.
    pub previous: Option<ChunkId>,
    /// The device number, used to detect mount points.
    pub dev: u64,
    pub depth: usize,
    /// The directory's file count in the parent snapshot, if a disk appears to have been mounted here then but not now;
    /// otherwise 0.
    pub unmounted_files: u64,
    assembly: Mutex<DirAssembly>,
    /// Set if the directory is read in stages, as a Git directory is.
    pub staged: Mutex<Option<Box<StagedDirectory>>>,
}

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

    /// Whether this is the virtual top directory, whose entries are the roots.
    pub fn is_top(&self) -> bool {
        self.parent.is_none()
    }

    /// Creates the directory for an unfinished entry, whose kind comes from [`pending_dir`].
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

    /// Opens the directory.
    pub fn open(&self, shared: &Shared) -> rustix::io::Result<OwnedFd> {
        let (root, path) = (&shared.settings.selection.roots[self.root], self.path());
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let open = |flags| open_beneath(&root.dir, &path, flags);
        shared.access_times.open(self.owner, flags, open)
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
                .start_listing(Listing::new(shared, names));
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
            self.assembly.lock().start_listing(Listing::new(shared, names));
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

    /// Classifies a range of names as one section and queues its tasks. The section is empty if the directory could not
    /// be opened.
    pub fn start_section(
        self: &Arc<Self>,
        shared: &Shared,
        sink: &mut Sink,
        number: usize,
        dir: Option<&OwnedFd>,
        names: &Names,
        range: Range<usize>,
    ) -> Result<()> {
        let section = Section::new(self, number);
        let (slots, tasks) = match dir {
            Some(dir) => Classifier::new(shared, self, dir).classify(sink, names, range)?,
            None => (Vec::new(), SectionTasks::default()),
        };
        section.start(shared, sink, slots, tasks)
    }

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
        let outcome = self.assembly.lock().finish_section(shared, number, slots)?;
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

    /// Adds the attributes to an entry, and reports any that could not be read.
    pub fn add_attributes(
        &self,
        shared: &Shared,
        path: &Path,
        entry: Entry,
        stat: &Stat,
        attributes: FileAttributes,
    ) -> Entry {
        let (entry, problem) = attributes.into_entry(shared, entry, stat);
        if let Some(problem) = problem {
            self.report_problem(shared, path, &problem);
        }
        entry
    }

    /// Reports a path that is missing from the snapshot because it could not be read. It is always counted, and listed
    /// unless the list is full.
    pub fn report_omitted(&self, shared: &Shared, path: &Path, reason: &str) {
        add(&shared.omitted_count, 1);
        self.report_problem(shared, path, reason);
    }

    /// Reports a file that is stored although it changed while it was read.
    pub fn report_changed(&self, shared: &Shared, path: &Path) {
        add(&shared.stats.files_changing, 1);
        shared.live.changed.add(self.full_path(shared, path));
    }

    /// Reports the loss of `file_count` files that the previous backup contained.
    ///
    /// The loss is also recorded in `Shared::lost`. If the job walks the source again, that walk compares with the
    /// first walk instead of the previous backup, and would not detect the loss.
    pub fn report_lost(&self, shared: &Shared, path: &Path, file_count: u64, reason: &str) {
        self.count_files(shared, path, file_count, true);
        let mut lost = shared.lost.lock();
        if lost.len() < LISTED_PROBLEMS_MAX {
            lost.push((self.full_path(shared, path), reason.to_owned()));
        }
        drop(lost);
        self.report_problem(shared, path, reason);
    }

    /// Records the file count of a mount point or, with `is_lost`, of a directory that has lost its files. The two
    /// kinds are limited separately, so that mount points cannot displace losses.
    pub fn count_files(&self, shared: &Shared, path: &Path, files: u64, is_lost: bool) {
        let mut counts = shared.file_counts.lock();
        if counts.iter().filter(|count| count.is_lost == is_lost).count() < LISTED_PROBLEMS_MAX {
            counts.push(FileCount {
                path: self.full_path(shared, path).into(),
                files,
                is_lost,
            });
        }
    }

    /// Reports a problem with a path, without counting the path as missing from the snapshot.
    pub fn report_problem(&self, shared: &Shared, path: &Path, reason: &str) {
        let path = self.full_path(shared, path);
        record_problem(&shared.stats, &mut shared.problems.lock(), path, reason);
    }

    /// Converts a path relative to the root into the full path on this host.
    pub fn full_path(&self, shared: &Shared, path: &Path) -> Vec<u8> {
        let root = Path::new(OsStr::from_bytes(
            &shared.settings.selection.roots[self.root].path,
        ));
        let full = if path.as_os_str().is_empty() {
            root.to_owned()
        } else {
            root.join(path)
        };
        full.into_os_string().into_vec()
    }
}
