//! One directory on its way into the snapshot: its names are read, and section by section compared with the
//! parent's entries, handed out and put together.

use super::{
    classify::{Classifier, NO_NODE, entry_of, file_kind, pending_dir},
    dir_assembly::{Begun, Build},
    listing::{Listing, read_names, reusable},
    section::{Section, Tasks},
    staged::{Staged, next_stage},
};
use crate::{
    engine::{
        Shared,
        content::store_chunk::Sink,
        inspect::attributes::{Found, Handle},
        queue::Task,
        report,
        stats::add,
    },
    error::{AgentError, Result},
    selection::open_beneath,
};
use holdfast_core::{
    ChunkId, Names, PathLink,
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

/// A place in a directory: what the snapshot will hold, perhaps still without its content; `None`
/// for what is left out.
pub(super) type Slot = Option<Entry>;

/// The finished entries of the top: one for each root.
pub(crate) type Finished = Vec<Option<Entry>>;

pub(crate) struct Directory {
    /// Where its entry stands; only the imaginary top has none.
    pub above: Option<(Arc<Section>, u32)>,
    /// Which root it belongs to.
    pub root: usize,
    /// Relative to the root.
    link: PathLink,
    /// Whose it is: that decides how it may be read.
    owner: u32,
    /// Its node in the parent snapshot.
    pub previous: Option<ChunkId>,
    /// Its device as it was found, to see mounts.
    pub dev: u64,
    pub depth: usize,
    /// Files that were in it when a disk was mounted there, as it seems.
    pub had: u64,
    build: Mutex<Build>,
    /// Set if its entries are read in stages.
    pub staged: Mutex<Option<Box<Staged>>>,
}

impl Directory {
    /// The imaginary directory whose entries are the roots, and a task for each of them.
    pub fn top(shared: &Shared) -> (Arc<Section>, Vec<Task>) {
        let top = Arc::new(Self {
            above: None,
            root: 0,
            link: PathLink::root(b""),
            owner: 0,
            previous: None,
            dev: 0,
            depth: 0,
            had: 0,
            build: Mutex::default(),
            staged: Mutex::default(),
        });
        let roots = &shared.settings.selection.roots;
        let mut slots = Vec::with_capacity(roots.len());
        let section = Section::of_roots(&top, roots.len());
        let mut tasks = Vec::with_capacity(roots.len());
        let mut excludes_room = ROOT_EXCLUDES_LEN_MAX;
        for (index, root) in roots.iter().enumerate() {
            let before = shared.settings.parent.iter().find(|tree| tree.path == root.path);
            let before = before.map(|tree| tree.entry.kind.clone());
            let (place, index) = (Arc::clone(&section), index as u32);
            if root.file.is_some() {
                let kind = file_kind(&root.stat, before);
                slots.push(Some(entry_of(Vec::new(), &root.stat, kind)));
                tasks.push(Task::Large(place, index));
            } else {
                let entry = entry_of(b"root".to_vec(), &root.stat, pending_dir(before.as_ref()));
                let found = Found::read(shared, Handle::Open(root.dir.as_fd()), true);
                let of_root = Self::below(&section, index, root.stat.st_dev, &entry);
                let mut entry = of_root.with_found(shared, Path::new(""), entry, &root.stat, found);
                let excludes = root.rules.recorded(&mut excludes_room);
                entry.attributes.get_or_insert_default().excludes = Some(excludes);
                slots.push(Some(entry));
                tasks.push(Task::List(place, index, root.stat.st_dev));
            }
        }
        *section.slots.lock() = slots;
        tasks.reverse();
        (section, tasks)
    }

    /// Whether this is the imaginary top, whose files are roots themselves.
    pub fn is_top(&self) -> bool {
        self.above.is_none()
    }

    /// The directory of an entry that waits for it, as [`pending_dir`] has it.
    fn below(section: &Arc<Section>, index: u32, dev: u64, entry: &Entry) -> Arc<Self> {
        let above = &section.directory;
        let (root, link) = if above.is_top() {
            (index as usize, PathLink::root(b""))
        } else {
            (above.root, above.link.below(&entry.name))
        };
        let (previous, had) = match entry.kind {
            EntryKind::Dir { node, files, .. } if node != NO_NODE => (Some(node), files),
            _ => (None, 0),
        };
        Arc::new(Self {
            above: Some((Arc::clone(section), index)),
            root,
            link,
            owner: entry.uid,
            previous,
            dev,
            depth: above.depth + 1,
            had,
            build: Mutex::default(),
            staged: Mutex::default(),
        })
    }

    /// Where it is, relative to its root.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(OsString::from_vec(self.link.path()))
    }

    /// Opens the directory.
    pub fn open(&self, shared: &Shared) -> rustix::io::Result<OwnedFd> {
        let (root, path) = (&shared.settings.selection.roots[self.root], self.path());
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let open = |flags| open_beneath(&root.dir, &path, flags);
        shared.access_times.open(self.owner, flags, open)
    }

    /// Reads the names of the directory at that place, takes over what did not change, and hands out the rest.
    pub fn list(shared: &Shared, sink: &mut Sink, above: &Arc<Section>, index: u32, dev: u64) -> Result<()> {
        let entry = above.entry(index);
        let entry = entry.ok_or_else(|| AgentError::Internal("a directory has no entry".into()))?;
        let directory = Self::below(above, index, dev, &entry);
        tracing::debug!(target: "holdfast::phase", phase = "walk", path = %directory.path().display());
        let rules = &shared.settings.selection.roots[directory.root].rules;
        if let Some(read) = rules.staged_read(|| directory.path()) {
            directory.build.lock().begin_only();
            return next_stage(shared, sink, &directory, Staged::new(read));
        }
        let mut names = std::mem::take(&mut sink.names);
        let dir = directory.open(shared).and_then(|dir| {
            read_names(shared, &directory, &dir, None, &mut names)?;
            Ok(dir)
        });
        let dir = match dir {
            Ok(dir) => Some(dir),
            Err(error) => {
                // A root that is gone is no empty directory: the run is not complete then.
                let path = directory.path();
                if error == rustix::io::Errno::NOENT && !path.as_os_str().is_empty() {
                    add(&shared.stats.files_vanished, 1);
                    sink.names = reusable(names);
                    above.fill(index, None);
                    return above.part_done(shared, sink);
                }
                directory.report(shared, &path, &error.to_string());
                names.begin(0);
                None
            }
        };
        if names.is_cut() || names.len() > shared.settings.width.section {
            directory.build.lock().begin(Listing::keep(shared, names));
            return directory.next(shared, sink);
        }
        directory.build.lock().begin_only();
        let all = 0..names.len();
        directory.section(shared, sink, 0, dir.as_ref(), &names, all)?;
        sink.names = reusable(names);
        Ok(())
    }

    /// The next section of a wide directory, or the next stage. There is one task for this at a time.
    pub fn next(self: &Arc<Self>, shared: &Shared, sink: &mut Sink) -> Result<()> {
        let staged = self.staged.lock().take();
        if let Some(staged) = staged {
            return next_stage(shared, sink, self, *staged);
        }
        let read_up_to = self.build.lock().read_up_to();
        if let Some(after) = read_up_to {
            let mut names = Names::default();
            let read = |names: &mut Names| read_names(shared, self, &self.open(shared)?, Some(&after), names);
            if let Err(error) = read(&mut names) {
                names.begin(0);
                if error != rustix::io::Errno::NOENT {
                    self.report(shared, &self.path(), &error.to_string());
                }
            }
            self.build.lock().begin(Listing::keep(shared, names));
        }
        let begun = self.build.lock().next(shared.settings.width.section);
        let begun = begun.ok_or_else(|| AgentError::Internal("a directory has no remaining names".into()))?;
        let Begun {
            number,
            listing,
            range,
            has_next,
        } = begun;
        if has_next {
            shared.queue.push_tasks(vec![Task::Next(Arc::clone(self))]);
        }
        let dir = match self.open(shared) {
            Ok(dir) => Some(dir),
            Err(rustix::io::Errno::NOENT) => {
                add(&shared.stats.files_vanished, range.len() as u64);
                None
            }
            Err(error) => {
                self.report(shared, &self.path(), &error.to_string());
                None
            }
        };
        self.section(shared, sink, number, dir.as_ref(), &listing.names, range)
    }

    /// Classifies some names, if the directory could be opened, and hands out what they need.
    pub fn section(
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
            None => (Vec::new(), Tasks::default()),
        };
        section.begin(shared, sink, slots, tasks)
    }

    /// A section is finished; gives the directory, if that was the last of it.
    pub fn end_section(
        self: &Arc<Self>,
        shared: &Shared,
        sink: &mut Sink,
        number: usize,
        mut slots: Vec<Slot>,
    ) -> Result<Option<EntryKind>> {
        let mut staged = self.staged.lock().take();
        if let Some(progress) = &mut staged {
            progress.entries.extend(slots.into_iter().flatten());
            if !progress.is_last {
                *self.staged.lock() = staged;
                shared.queue.push_tasks(vec![Task::Next(Arc::clone(self))]);
                return Ok(None);
            }
            slots = progress.take_slots();
        }
        let ended = self.build.lock().end(shared, number, slots)?;
        if let (Some(staged), Some(EntryKind::Dir { node, .. })) = (staged, &ended.kind) {
            staged.read.finish(self.previous == Some(*node));
        }
        // Stored without the lock: a full pack may wait for the network.
        for node in ended.nodes {
            sink.store_node(shared, node)?;
        }
        if ended.resumes {
            shared.queue.push_tasks(vec![Task::Next(Arc::clone(self))]);
        }
        Ok(ended.kind)
    }

    /// Puts what was found into an entry and reports what could not be had.
    pub fn with_found(&self, shared: &Shared, path: &Path, entry: Entry, stat: &Stat, found: Found) -> Entry {
        let (entry, problem) = found.into_entry(shared, entry, stat);
        if let Some(problem) = problem {
            self.report_flaw(shared, path, &problem);
        }
        entry
    }

    /// Counts something that is not in the snapshot, since it could not be read, and lists it while the list is short.
    pub fn report(&self, shared: &Shared, path: &Path, reason: &str) {
        add(&shared.left_out, 1);
        self.report_flaw(shared, path, reason);
    }

    /// The same of what the last backup had. A second walk is compared with the first, and would not see it.
    pub fn report_lost(&self, shared: &Shared, path: &Path, had: u64, reason: &str) {
        self.count_files(shared, path, had, true);
        let mut lost = shared.lost.lock();
        if lost.len() < LISTED_PROBLEMS_MAX {
            lost.push((self.full_path(shared, path), reason.to_owned()));
        }
        drop(lost);
        self.report_flaw(shared, path, reason);
    }

    /// Records a file count. Losses have a limit of their own, so that mount points cannot displace them.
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

    /// The same of what is there, but not as it should be.
    pub fn report_flaw(&self, shared: &Shared, path: &Path, reason: &str) {
        let path = self.full_path(shared, path);
        report(&shared.stats, &mut shared.problems.lock(), path, reason);
    }

    /// The path on this host of one below the root.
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
