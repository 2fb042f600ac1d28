//! Decides for each name in a section whether to reuse its entry from the parent snapshot, to read it immediately, or
//! to queue a task for it.
//!
//! A *section* is a range of one directory's names. The *parent snapshot* is the earlier snapshot that this backup is
//! compared with; `previous` always denotes a file's entry in it.

mod databases;

use super::{
    entries::{ctime, entry_from_stat, file_kind, mtime},
    left_out::{self, mount_point_entry},
    listing::{IS_DIR, KIND_UNKNOWN},
    parent_entries::ParentEntries,
    section::SectionTasks,
};
use crate::{
    engine::{
        content::{density::Method, store_chunk::Sink},
        inspect::attributes::{FileAttributes, Handle, reuse_attributes},
        live,
        shared::Shared,
        state::{
            dir_assembly::Slot,
            tree::{Directory, NO_NODE, Section},
        },
        stats::add,
    },
    selection::{Absent, EntryAction, Rules, open_beneath},
};
use holdfast_core::{Names, Result, count_of, limits};
use holdfast_repo::{Content, Entry, EntryKind, Timestamp};
use rustix::fs::{AtFlags, FileType, OFlags, Stat};
use std::{
    ffi::OsStr,
    ops::Range,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
    sync::Arc,
};

/// Classifies the names of one section of a directory.
pub(super) struct Classifier<'c> {
    shared: &'c Shared,
    directory: &'c Directory,
    dir: &'c OwnedFd,
    path: PathBuf,
    tasks: SectionTasks,
    /// The owner and group that were recorded last. Most entries have the same ones as their neighbour.
    last_owner: Option<(u32, u32)>,
}

impl<'c> Classifier<'c> {
    pub fn new(shared: &'c Shared, directory: &'c Directory, dir: &'c OwnedFd) -> Self {
        Self {
            shared,
            directory,
            dir,
            path: directory.path(),
            tasks: SectionTasks::default(),
            last_owner: None,
        }
    }

    /// Classifies the names in `range`. Returns their entries, and the tasks that must still complete some of those
    /// entries.
    pub fn classify(
        mut self,
        sink: &mut Sink,
        names: &Names,
        range: Range<usize>,
    ) -> Result<(Vec<Slot>, SectionTasks)> {
        let shared = self.shared;
        let mut parent_entries = ParentEntries::new(self.directory.previous);
        let mut slots = Vec::with_capacity(range.len());
        let merges_databases = live::merges_databases(shared, self.rules());
        for (position, (name, listed_kind)) in range.filter_map(|index| Some((index, names.get(index)?))) {
            // `None` if the directory listing did not report the file type.
            let is_dir = (listed_kind != KIND_UNKNOWN).then_some(listed_kind == IS_DIR);
            // Apply excludes before `stat`, which can fail or hang on a network mount.
            let is_unmerged = self.claim_side_file(name);
            let name_action = is_dir
                .filter(|_| !is_unmerged)
                .and_then(|is_dir| self.action_by_name(name, is_dir));
            if name_action == Some(EntryAction::Leave) {
                add(&shared.stats.skipped, 1);
                continue;
            }
            if is_dir != Some(false)
                && let Some(entry) = self.skipped_mount_entry(name)
            {
                slots.push(Some(entry));
                continue;
            }
            // Check this before `stat`, because a checkpoint first changes the database and then deletes the log.
            let has_log = merges_databases && live::has_pending_side_file(self.dir, names, position);
            let stat = match rustix::fs::statat(self.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => stat,
                Err(rustix::io::Errno::NOENT) => {
                    add(&shared.stats.files_vanished, 1);
                    continue;
                }
                // The file type is unknown. If the name is excluded as a directory, the failure does not matter.
                Err(_) if is_dir.is_none() && self.action_by_name(name, true) == Some(EntryAction::Leave) => {
                    add(&shared.stats.skipped, 1);
                    continue;
                }
                Err(error) => {
                    let path = self.path_of(name);
                    self.directory.report_omitted(shared, &path, &error.to_string());
                    continue;
                }
            };
            let mut previous = parent_entries.take(shared, sink, name)?;
            let kind = FileType::from_raw_mode(stat.st_mode);
            // Decide again if the listing reported a different file type than `stat`.
            let action = match name_action {
                _ if is_unmerged => EntryAction::Take,
                Some(action) if is_dir == Some(kind.is_dir()) => action,
                _ => self.action(name, kind),
            };
            if merges_databases && kind.is_file() && action == EntryAction::Take {
                if !is_unmerged && self.is_side_file(name) {
                    continue;
                }
                if let Some(database) = self.take_stored_database(&mut previous, &stat) {
                    slots.push(Some(database));
                    continue;
                }
                if live::marks_running_server(self.dir, name, &stat) {
                    shared
                        .live
                        .server_dirs
                        .add(self.directory.full_path(shared, &self.path));
                }
                if let Some(previous) = previous.as_mut()
                    && (has_log || shared.live.may_have_hidden_log(self.dir, name, &stat))
                {
                    previous.ctime = Timestamp::default();
                }
            }
            if merges_databases
                && kind.is_dir()
                && action == EntryAction::Take
                && let Some(dir) = live::linked_server_dir(self.dir, &self.path, name)
            {
                shared
                    .live
                    .server_dirs
                    .add(self.directory.full_path(shared, &dir));
            }
            if let Some(entry) = self.build_entry(name, &stat, action, previous, slots.len() as u32) {
                slots.push(Some(entry));
            }
        }
        Ok((slots, self.tasks))
    }

    /// The rules of the backup root that contains this directory.
    fn rules(&self) -> &Rules {
        &self.shared.settings.selection.roots[self.directory.root].rules
    }

    fn path_of(&self, name: &[u8]) -> PathBuf {
        self.path.join(OsStr::from_bytes(name))
    }

    /// The action for an entry, if the rules can decide from its name alone.
    fn action_by_name(&self, name: &[u8], is_dir: bool) -> Option<EntryAction> {
        let rules = self.rules();
        if rules.is_empty() {
            return Some(EntryAction::Take);
        }
        rules.fate_by_name(|| self.path_of(name), is_dir)
    }

    /// Returns an empty directory entry if `name` is a mount point that is skipped.
    fn skipped_mount_entry(&mut self, name: &[u8]) -> Option<Entry> {
        let (shared, directory) = (self.shared, self.directory);
        let selection = &shared.settings.selection;
        let reason = selection.mounted(directory.root, || self.path_of(name))?;
        let path = self.path_of(name);
        let (entry, problem) = mount_point_entry(self.dir, directory.dev, name)?;
        if let Some(problem) = problem {
            directory.report_problem(shared, &path, &problem.to_string());
        }
        let entry = left_out::skipped_dir_entry(shared, directory, &path, entry, reason);
        self.record_owner(&entry);
        Some(entry)
    }

    fn action(&self, name: &[u8], kind: FileType) -> EntryAction {
        let rules = self.rules();
        if rules.is_empty() {
            return EntryAction::Take;
        }
        rules.fate(&self.path_of(name), kind, self.dir)
    }

    /// Builds the entry for one name, which a task may still have to complete. Returns `None` if the name is skipped.
    fn build_entry(
        &mut self,
        name: &[u8],
        stat: &Stat,
        action: EntryAction,
        previous: Option<Entry>,
        index: u32,
    ) -> Option<Entry> {
        let kind = FileType::from_raw_mode(stat.st_mode);
        match action {
            EntryAction::Take => {}
            EntryAction::Empty => {
                let entry = self.empty_dir_entry(name, stat);
                self.record_owner(&entry);
                return Some(entry);
            }
            EntryAction::Leave => {
                add(&self.shared.stats.skipped, 1);
                return None;
            }
        }
        let entry = match kind {
            FileType::RegularFile => self.regular_file_entry(name, stat, previous, index),
            FileType::Directory => self.subdirectory_entry(name, stat, previous.as_ref(), index)?,
            FileType::Symlink => {
                let target = Vec::new();
                let entry = entry_from_stat(name.to_vec(), stat, EntryKind::Symlink { target });
                let entry = self.special_file_entry(entry, stat, previous.as_ref())?;
                self.report_link_to_data(&entry, previous.as_ref());
                if let EntryKind::Symlink { target } = &entry.kind {
                    let root = &self.shared.settings.selection.roots[self.directory.root];
                    root.links.note(&root.path, &self.path_of(name), target);
                }
                add(&self.shared.stats.symlinks, 1);
                entry
            }
            FileType::Fifo | FileType::CharacterDevice | FileType::BlockDevice => {
                let rdev = stat.st_rdev;
                let entry_kind = match kind {
                    FileType::CharacterDevice => EntryKind::CharDevice { rdev },
                    FileType::BlockDevice => EntryKind::BlockDevice { rdev },
                    _ => EntryKind::Fifo,
                };
                let entry = entry_from_stat(name.to_vec(), stat, entry_kind);
                let entry = self.special_file_entry(entry, stat, previous.as_ref())?;
                add(&self.shared.stats.others, 1);
                entry
            }
            FileType::Socket | FileType::Unknown => {
                add(&self.shared.stats.skipped, 1);
                return None;
            }
        };
        self.record_owner(&entry);
        Some(entry)
    }

    /// Returns an empty directory entry that replaces the actual file. If that file is not a directory, but for example
    /// a symbolic link, the entry gets the permissions of the backup root.
    fn empty_dir_entry(&self, name: &[u8], stat: &Stat) -> Entry {
        add(&self.shared.stats.dirs, 1);
        let entry = entry_from_stat(name.to_vec(), stat, empty_dir(self.shared));
        let root = &self.shared.settings.selection.roots[self.directory.root];
        let mode_source = if FileType::from_raw_mode(stat.st_mode).is_dir() {
            stat
        } else {
            &root.stat
        };
        Entry {
            mode: mode_source.st_mode & 0o7777,
            ..entry
        }
    }

    /// Builds the entry of a regular file. An unchanged file reuses its previous entry; any other is queued for
    /// reading.
    fn regular_file_entry(&mut self, name: &[u8], stat: &Stat, previous: Option<Entry>, index: u32) -> Entry {
        let shared = self.shared;
        let reads_unchanged = self.rules().reads_unchanged_files();
        let is_reused = reads_unchanged != Some(true)
            && previous
                .as_ref()
                .is_some_and(|previous| is_unchanged(shared, previous, stat));
        let previous_version = reads_unchanged
            .and(previous.as_ref())
            .map(|previous| (previous.inode, previous.mtime));
        let method = Method::of_file(self.rules(), name);
        shared.density.count(method, stat.st_size as u64, is_reused);
        if !self.directory.is_top() {
            let root = &shared.settings.selection.roots[self.directory.root];
            root.databases.note(self.path.as_ref(), name, stat.st_size as u64);
            if is_reused {
                add(&root.kept_files, 1);
                add(&root.kept_bytes, stat.st_size as u64);
            }
        }
        let (name, previous_kind, previous_attributes) = match previous {
            Some(previous) => (previous.name, Some(previous.kind), previous.attributes),
            None => (name.to_vec(), None, None),
        };
        let entry = entry_from_stat(name, stat, file_kind(stat, previous_kind));
        if !is_reused {
            self.tasks.files.push((index, entry.size()));
            // The reader compares these with the open file, and then builds a new entry.
            let (inode, mtime) = previous_version.unwrap_or((entry.inode, entry.mtime));
            return Entry {
                inode,
                mtime,
                ..entry
            };
        }
        add(&shared.stats.files, 1);
        add(&shared.stats.files_unchanged, 1);
        add(&shared.stats.bytes, entry.size());
        reuse_attributes(shared, previous_attributes.as_deref(), entry, stat)
    }

    /// Builds the entry of a subdirectory, and queues it for listing unless its content is skipped.
    fn subdirectory_entry(
        &mut self,
        name: &[u8],
        stat: &Stat,
        previous: Option<&Entry>,
        index: u32,
    ) -> Option<Entry> {
        let (shared, directory) = (self.shared, self.directory);
        let path = self.path_of(name);
        let selection = &shared.settings.selection;
        let left_out = match selection.absent(directory.root, &path, stat) {
            Some(Absent::Omitted(reason)) => {
                directory.report_omitted(shared, &path, reason);
                return Some(entry_from_stat(name.to_vec(), stat, empty_dir(shared)));
            }
            Some(Absent::Skipped(reason)) => Some(reason),
            None => selection.left_out(directory.root, &path, self.dir, directory.dev, stat),
        };
        if let Some(reason) = left_out {
            let entry = entry_from_stat(name.to_vec(), stat, empty_dir(shared));
            return Some(left_out::skipped_dir_entry(
                shared, directory, &path, entry, reason,
            ));
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let dir = match open_beneath(self.dir, Path::new(OsStr::from_bytes(name)), flags) {
            Ok(dir) => dir,
            Err(rustix::io::Errno::NOENT) => {
                add(&shared.stats.files_vanished, 1);
                return None;
            }
            Err(error) => {
                directory.report_omitted(shared, &path, &error.to_string());
                return Some(entry_from_stat(name.to_vec(), stat, empty_dir(shared)));
            }
        };
        if directory.depth >= limits::DIR_DEPTH_MAX {
            directory.report_omitted(shared, &path, "nested too deeply");
            return None;
        }
        // An automounter or an NFS 4 client may have mounted a file system when the directory was opened. The open
        // directory then differs from the one that `stat` described, and is skipped like any other mount.
        let opened_stat = rustix::fs::fstat(&dir).ok();
        let mounted = opened_stat.filter(|opened| opened.st_dev != stat.st_dev);
        if let Some(mounted) = &mounted
            && let Some(reason) = selection.left_out(directory.root, &path, self.dir, directory.dev, mounted)
        {
            let entry = entry_from_stat(name.to_vec(), mounted, empty_dir(shared));
            return Some(left_out::skipped_dir_entry(
                shared, directory, &path, entry, reason,
            ));
        }
        let stat = mounted.as_ref().unwrap_or(stat);
        self.tasks.dirs.push((index, stat.st_dev));
        // Until the directory is finished, its `files` field is unused. It passes `Directory::unmounted_files` to the
        // listing task. That count is meaningful only if the parent snapshot was taken on this host.
        let mut kind = pending_dir(previous.map(|previous| &previous.kind));
        if let (Some(previous), EntryKind::Dir { files, .. }) = (previous, &mut kind)
            && shared.settings.is_parent_of_here
        {
            *files = unmounted_file_count(previous, stat);
        }
        let entry = entry_from_stat(name.to_vec(), stat, kind);
        Some(self.add_dir_attributes(&path, entry, stat, previous, &dir))
    }

    /// Adds a directory's attributes to its entry. The previous ones are reused unless the directory has changed.
    fn add_dir_attributes(
        &self,
        path: &Path,
        entry: Entry,
        stat: &Stat,
        previous: Option<&Entry>,
        dir: &OwnedFd,
    ) -> Entry {
        // The attributes of a skipped directory were never read.
        let previous = previous.filter(|previous| previous.left_out().is_none());
        match previous.filter(|previous| is_inode_unchanged(self.shared, previous, stat)) {
            Some(previous) if matches!(previous.kind, EntryKind::Dir { .. }) => {
                reuse_attributes(self.shared, previous.attributes.as_deref(), entry, stat)
            }
            _ => {
                let attributes = FileAttributes::read(self.shared, Handle::Open(dir.as_fd()), false);
                self.directory
                    .add_attributes(self.shared, path, entry, stat, attributes)
            }
        }
    }

    /// Completes the entry of a symbolic link, FIFO or device with its attributes and link target. The previous ones
    /// are reused unless the file has changed.
    fn special_file_entry(&self, mut entry: Entry, stat: &Stat, previous: Option<&Entry>) -> Option<Entry> {
        let (shared, directory) = (self.shared, self.directory);
        let is_link = matches!(entry.kind, EntryKind::Symlink { .. });
        if let Some(previous) = previous.filter(|previous| is_inode_unchanged(shared, previous, stat)) {
            if is_link && matches!(previous.kind, EntryKind::Symlink { .. }) {
                entry.kind = previous.kind.clone();
            }
            if entry.kind == previous.kind {
                return Some(reuse_attributes(
                    shared,
                    previous.attributes.as_deref(),
                    entry,
                    stat,
                ));
            }
        }
        let path = self.path_of(&entry.name);
        let name = Path::new(OsStr::from_bytes(&entry.name));
        let result = open_beneath(self.dir, name, OFlags::PATH).and_then(|path_fd| {
            if is_link {
                let target = rustix::fs::readlinkat(&path_fd, c"", Vec::new())?.into_bytes();
                entry.kind = EntryKind::Symlink { target };
            }
            Ok(FileAttributes::read(
                shared,
                Handle::PathOnly(path_fd.as_fd()),
                false,
            ))
        });
        match result {
            Ok(attributes) => Some(directory.add_attributes(shared, &path, entry, stat, attributes)),
            Err(rustix::io::Errno::NOENT) => {
                add(&shared.stats.files_vanished, 1);
                None
            }
            Err(error) => {
                directory.report_omitted(shared, &path, &error.to_string());
                None
            }
        }
    }

    /// Reports a symbolic link whose target holds data that belongs in the backup, because the snapshot contains only
    /// the link. This applies if the link replaces a directory that had files, or a part of a PostgreSQL data
    /// directory.
    fn report_link_to_data(&self, entry: &Entry, previous: Option<&Entry>) {
        let path = self.path_of(&entry.name);
        if let (EntryKind::Symlink { target }, Some(EntryKind::Dir { files: had @ 1.., .. })) =
            (&entry.kind, previous.map(|previous| &previous.kind))
        {
            let reason = format!(
                "at the last backup this was a directory with {had}; it is now a symbolic link to {}, which is \
                 not followed. Check that the link target is backed up",
                Path::new(OsStr::from_bytes(target)).display(),
                had = count_of(had, "file")
            );
            self.directory.report_lost(self.shared, &path, *had, &reason);
            return;
        }
        let rules = self.rules();
        if let EntryKind::Symlink { target } = &entry.kind
            && rules.is_moved_part(&path)
        {
            let reason = format!(
                "it is a symbolic link to {}, whose content is not in the snapshot: stop the server and move the \
                 data back, or use a tablespace",
                Path::new(OsStr::from_bytes(target)).display()
            );
            self.directory.report_omitted(self.shared, &path, &reason);
        }
    }

    fn record_owner(&mut self, entry: &Entry) {
        let owner = (entry.uid, entry.gid);
        if self.last_owner.replace(owner) != Some(owner) {
            let mut owners = self.shared.owners.lock();
            owners.uids.insert(entry.uid);
            owners.gids.insert(entry.gid);
        }
    }
}

/// Whether a file need not be read again: its size, times, inode and kind are the same, and the controllers have lost
/// none of its chunks.
fn is_unchanged(shared: &Shared, previous: &Entry, stat: &Stat) -> bool {
    let EntryKind::File { size, content, .. } = &previous.kind else {
        return false;
    };
    let missing = &shared.settings.missing;
    let may_have_lost_chunks = || match content {
        _ if missing.is_empty() => false,
        Content::Inline(chunks) => chunks.iter().any(|chunk| missing.contains(&chunk.id)),
        // The chunk IDs are in nodes that are not loaded here, so any of them may be missing.
        Content::Node(_) => true,
    };
    *size == stat.st_size as u64
        && is_inode_unchanged(shared, previous, stat)
        && !previous.changed_while_read
        && !may_have_lost_chunks()
}

/// Whether a file of any kind has the same inode number, mtime and ctime as in the parent snapshot.
fn is_inode_unchanged(shared: &Shared, previous: &Entry, stat: &Stat) -> bool {
    shared.settings.is_parent_of_here
        && previous.mtime == mtime(stat)
        && previous.ctime == ctime(stat)
        && previous.inode == stat.st_ino
}

/// Returns the kind of a directory whose node is not known yet. Until the directory is finished, it refers to the node
/// of its previous version, if there is one.
pub(super) fn pending_dir(previous: Option<&EntryKind>) -> EntryKind {
    let node = match previous {
        Some(EntryKind::Dir { node, .. }) => *node,
        _ => NO_NODE,
    };
    EntryKind::Dir {
        node,
        files: 0,
        bytes: 0,
    }
}

/// The inode numbers of file system root directories: FAT and exFAT, ext4, F2FS, NTFS, ZFS, XFS, Btrfs.
const FS_ROOT_INODES: &[u64] = &[1, 2, 3, 5, 34, 64, 96, 128, 256];

/// Returns the previous file count of a directory that was a mount point in the parent snapshot and no longer is one,
/// and 0 otherwise.
fn unmounted_file_count(previous: &Entry, stat: &Stat) -> u64 {
    match previous.kind {
        EntryKind::Dir { files, .. }
            if FS_ROOT_INODES.contains(&previous.inode) && !FS_ROOT_INODES.contains(&stat.st_ino) =>
        {
            files
        }
        _ => 0,
    }
}

/// Returns the kind of a directory that is stored without content, because it is skipped or unreadable.
fn empty_dir(shared: &Shared) -> EntryKind {
    shared.empty_dir.clone()
}

impl Directory {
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
}
