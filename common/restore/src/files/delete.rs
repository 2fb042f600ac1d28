//! Implements `--delete`: removes the entries in the restored directories that the snapshot lacks.
//!
//! One walk compares the snapshot's directories with the target's; the preview is the same walk without deleting. Only
//! fully selected directories are cleaned. Directories are entered by single names, never through a symlink or into
//! another mount. If a node of the snapshot is unreadable, the entries that it covers and all later ones in that
//! directory are kept. Entries that the backup excluded are kept too.

mod exclusions;
mod inspect;
pub(super) mod on_removal;
mod open_dirs;

pub use inspect::is_mount;

use super::{
    OnRemoval,
    leftovers::is_temporary,
    listing::{DirEntry, Lister},
    lookup::{self, is_holdfast_dir},
    metadata::{
        attributes::Attributes,
        unlocked::{Unlocked, preserving_attributes},
    },
    name_collisions::{NameCollisions, ignores_case},
    selection::{Placement, SelectedTree},
    target::Target,
};
use crate::{
    BlobOpener, RestoreError, RestoreReport, Result,
    error::check_cancelled,
    files::options::RestoreOptions,
    path::{PathLink, join_path, shown},
    plan::Paths,
    read::{
        tree::{Search, child, entries},
        wanted::Wanted,
    },
    report::ProblemList,
    server_files::ServerFiles,
};
use exclusions::Exclusions;
use holdfast_core::{ErrorKind, limits::DIR_DEPTH_MAX};
use holdfast_fs::{open_dir, open_dir_of_same_mount};
use holdfast_repo::{Entry, EntryKind};
use holdfast_store::is_foreign;
use inspect::{is_empty_dir, is_side_file, is_socket};
use open_dirs::{CommonDir, DirInRemoval, QueuedDir, Removal};
use rustix::{
    fs::{self, AtFlags, FileType},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Maximum number of subdirectories that are queued before they are entered.
const QUEUED_SUBDIRS_MAX: usize = 1024;

/// Deletes the entries that the snapshot lacks, and stores the counts in `target`.
pub(super) fn remove(
    opener: &mut BlobOpener,
    selected_trees: &[SelectedTree<'_>],
    target: &Target,
    options: &RestoreOptions,
) -> Result<()> {
    let mut cleaner = Cleaner::new(opener, &target.problems, options, Some(target));
    cleaner.clean(selected_trees, &target.handle()?)?;
    target.counts.removed.store(cleaner.removed.count, Relaxed);
    target.counts.mounts_kept.store(cleaner.mounts_kept, Relaxed);
    target.counts.left_out_kept.store(cleaner.excluded_kept, Relaxed);
    Ok(())
}

/// Finds what [`remove`] would remove. Returns the report and the paths.
pub(super) fn preview(
    opener: &mut BlobOpener,
    selected_trees: &[SelectedTree<'_>],
    target: &OwnedFd,
    options: &RestoreOptions,
) -> Result<(RestoreReport, Paths)> {
    let problems = ProblemList::default();
    let mut cleaner = Cleaner::new(opener, &problems, options, None);
    cleaner.clean(selected_trees, target)?;
    let report = RestoreReport {
        is_delete_withheld: cleaner.is_blocked,
        removed: cleaner.removed.count,
        mounts_kept: cleaner.mounts_kept,
        left_out_kept: cleaner.excluded_kept,
        problems: problems.take(),
        ..RestoreReport::default()
    };
    Ok((report, cleaner.removed))
}

/// The state of the walk that deletes extra entries, or previews their deletion.
struct Cleaner<'c> {
    opener: &'c mut BlobOpener,
    problems: &'c ProblemList,
    on_removal: &'c OnRemoval,
    cancel: &'c AtomicBool,
    /// `None` in a preview.
    target: Option<&'c Target>,
    /// The snapshot path that corresponds to the target.
    base: Vec<u8>,
    removed: Paths,
    /// Set if a directory cannot be deleted completely, although the snapshot needs its name for another type of entry.
    is_blocked: bool,
    mounts_kept: u64,
    /// The number of entries that are kept because the backup excluded them.
    excluded_kept: u64,
    exclusions: Exclusions,
    excludes: &'c [String],
    lister: Lister,
    /// `None` if a database cluster is being restored.
    server_files: Option<ServerFiles>,
}

impl<'c> Cleaner<'c> {
    fn new(
        opener: &'c mut BlobOpener,
        problems: &'c ProblemList,
        options: &'c RestoreOptions,
        target: Option<&'c Target>,
    ) -> Self {
        Self {
            server_files: (!options.is_database_cluster()).then(ServerFiles::find),
            opener,
            problems,
            on_removal: &options.on_removal,
            cancel: &options.cancel,
            target,
            base: Vec::new(),
            removed: Paths::default(),
            is_blocked: false,
            mounts_kept: 0,
            excluded_kept: 0,
            exclusions: Exclusions::default(),
            excludes: &options.excludes,
            lister: Lister::default(),
        }
    }

    fn clean(&mut self, selected_trees: &[SelectedTree<'_>], target: &OwnedFd) -> Result<()> {
        for selected in selected_trees {
            let is_dir = matches!(selected.entry.kind, EntryKind::Dir { .. });
            let top_name = match &selected.placement {
                Placement::AsEntry => Some(&selected.entry.name),
                Placement::AsTarget | Placement::ContentOnly => None,
            };
            // Descend to the tree's top directory. Its ancestors belong to the operator and may cross mounts. If one is
            // missing, there is nothing to delete.
            let handle = target
                .try_clone()
                .map_err(|source| RestoreError::io("open", "the target", source))?;
            let (mut dir, mut path) = (handle, PathLink::root(b"/"));
            let mut exists = true;
            let top_dir_name = if is_dir { top_name } else { None };
            for name in selected.ancestors.iter().chain(top_dir_name) {
                match open_dir(dir.as_fd(), name) {
                    Ok(next) => (dir, path) = (next, path.below(name)),
                    Err(_) => {
                        exists = false;
                        break;
                    }
                }
            }
            self.base.clone_from(&selected.base);
            self.exclusions = Exclusions::of(selected, self.excludes, &path, self.problems);
            match (&selected.entry.kind, top_name) {
                _ if !exists => {}
                (EntryKind::Dir { node, .. }, _) => {
                    let top = QueuedDir {
                        name: Vec::new(),
                        node: *node,
                        is_empty: false,
                        flags: Attributes::flags_of(&selected.entry),
                        wanted: selected.wanted.clone(),
                    };
                    self.clean_tree(dir, path, top)?;
                }
                (_, Some(name)) => self.remove_conflicting_dir(dir.as_fd(), 0, name, &path)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn clean_tree(&mut self, dir: OwnedFd, path: PathLink, top: QueuedDir) -> Result<()> {
        let mut stack = Vec::new();
        self.push_dir(dir, path, top, 1, &mut stack);
        while let Some(common) = stack.last_mut() {
            check_cancelled(self.cancel)?;
            let Some(subdir) = common.subdirs.pop() else {
                if common.is_scanned {
                    self.lister.release(stack.pop().map(|common| common.listing));
                } else {
                    self.scan(common)?;
                }
                continue;
            };
            let (path, depth) = (common.path.below(&subdir.name), common.depth + 1);
            let entered = self
                .exclusions
                .enter(common.handle.as_fd(), &subdir.name, subdir.is_empty);
            if common.is_scanned && common.subdirs.is_empty() {
                // Close the directory early: the nesting depth may exceed the limit on open files.
                self.lister.release(stack.pop().map(|common| common.listing));
            }
            match entered {
                Ok(dir) => self.push_dir(dir, path, subdir, depth, &mut stack),
                Err(Errno::XDEV) => self.mounts_kept += 1,
                // A symlink or a file has this name. It will be replaced, and a symlink's target must not be touched.
                Err(Errno::LOOP | Errno::NOTDIR | Errno::NOENT) => {}
                Err(errno) => self.report_error(&path, "enter", errno),
            }
        }
        Ok(())
    }

    /// Starts listing a common directory and pushes it on the stack.
    fn push_dir(
        &mut self,
        handle: OwnedFd,
        path: PathLink,
        QueuedDir {
            node, flags, wanted, ..
        }: QueuedDir,
        depth: usize,
        stack: &mut Vec<CommonDir>,
    ) {
        if depth > DIR_DEPTH_MAX {
            return;
        }
        if is_holdfast_dir(handle.as_fd(), b".") {
            self.excluded_kept += 1;
            return;
        }
        if wanted.is_whole() && self.keeps_for_server(handle.as_fd(), b".", &path) {
            return;
        }
        match self.lister.list(handle.as_fd()) {
            Ok(listing) => stack.push(CommonDir {
                handle,
                path,
                node,
                wanted,
                flags,
                collisions: None,
                depth,
                listing,
                subdirs: Vec::new(),
                is_scanned: false,
            }),
            Err(errno) => self.report_error(&path, "list", errno),
        }
    }

    /// Deletes the entries of a directory that the snapshot lacks, and queues common subdirectories until the queue is
    /// full.
    fn scan(&mut self, common: &mut CommonDir) -> Result<()> {
        let mut snapshot_entries = Search::new(common.node);
        while common.subdirs.len() < QUEUED_SUBDIRS_MAX {
            check_cancelled(self.cancel)?;
            let target_entry = match self.lister.next(&mut common.listing, common.handle.as_fd()) {
                Ok(Some(target_entry)) => target_entry,
                Ok(None) => {
                    common.is_scanned = true;
                    break;
                }
                Err(errno) => {
                    self.report_error(&common.path, "list", errno);
                    common.is_scanned = true;
                    break;
                }
            };
            // Skip temporary files. Restores clean them up separately, and this one may be waiting for its final name.
            if !target_entry.is_dir && is_temporary(&target_entry.name) {
                continue;
            }
            let lookup_result = match snapshot_entries.take(self.opener, &target_entry.name) {
                Ok(None) => self.find_equivalent(common, &target_entry.name),
                result => result,
            };
            let snapshot_entry = match lookup_result {
                Ok(entry) => entry,
                // Keep the remaining entries, because the snapshot may contain them.
                Err(error) if error.is_local() => {
                    self.problems.add(common.path.path(), &error);
                    common.is_scanned = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            let wanted = common.wanted.below(
                snapshot_entry
                    .as_ref()
                    .map_or(&target_entry.name, |entry| &entry.name),
            );
            let flags = snapshot_entry.as_ref().map_or(0, Attributes::flags_of);
            let is_excluded = snapshot_entry
                .as_ref()
                .is_some_and(|entry| entry.left_out().is_some());
            if is_excluded && wanted.is_some() {
                // Do not count an empty directory, which this restore may just have created.
                self.excluded_kept += u64::from(!is_empty_dir(common.handle.as_fd(), &target_entry.name));
                continue;
            }
            let dir = common.handle.as_fd();
            match (snapshot_entry.map(|entry| entry.kind), wanted) {
                (None, _) if is_side_file(self.opener, common.node, dir, &target_entry.name) => {}
                // The snapshot lacks the entry. Delete it only if the whole directory is selected.
                (None, Some(Wanted::All)) if common.wanted.is_whole() => {
                    self.remove(dir, common.flags, target_entry, &common.path)?
                }
                (None, _) => {}
                (Some(EntryKind::Dir { node, files, .. }), Some(wanted)) if target_entry.is_dir => {
                    common.subdirs.push(QueuedDir {
                        name: target_entry.name,
                        node,
                        is_empty: files == 0,
                        flags,
                        wanted,
                    });
                }
                // The snapshot has another type of entry here, which cannot be restored while the directory exists.
                (Some(_), Some(Wanted::All)) if target_entry.is_dir => {
                    self.remove_conflicting_dir(dir, common.flags, &target_entry.name, &common.path)?
                }
                _ => {}
            }
        }
        common.subdirs.reverse();
        Ok(())
    }

    /// Deletes a directory whose name the snapshot uses for another type of entry.
    fn remove_conflicting_dir(
        &mut self,
        dir: BorrowedFd<'_>,
        flags: u32,
        name: &[u8],
        path: &PathLink,
    ) -> Result<()> {
        let is_dir = lookup::stat(dir, name).is_some_and(|stat| lookup::kind(&stat) == FileType::Directory);
        let kept_before = self.mounts_kept + self.excluded_kept;
        if is_dir {
            self.remove(
                dir,
                flags,
                DirEntry {
                    name: name.to_vec(),
                    is_dir,
                },
                path,
            )?;
        }
        if self.mounts_kept + self.excluded_kept > kept_before {
            self.is_blocked = true;
            let reason = "a directory with this name contains files that the backup excludes: move it away";
            self.problems
                .add_text(path.path_of(name), ErrorKind::Conflict, reason.into());
        }
        Ok(())
    }

    /// The snapshot entry that the target treats as equal to `name` despite a different spelling, for example because
    /// it ignores case.
    fn find_equivalent(&mut self, common: &mut CommonDir, name: &[u8]) -> Result<Option<Entry>> {
        let dir = common.handle.as_fd();
        if common.collisions.is_none() {
            let mut collisions = NameCollisions::of(dir);
            if let Some(collisions) = &mut collisions {
                entries(self.opener, common.node, 1, &mut |entry| {
                    collisions.add(&entry.name)
                })?;
                // With names missing from the table, a restored entry could be mistaken for an extra one.
                if collisions.is_full() && ignores_case(dir) != Some(false) {
                    return Err(RestoreError::io(
                        "distinguish the names in",
                        shown(&common.path.path()),
                        Errno::FBIG,
                    ));
                }
            }
            common.collisions = Some(collisions);
        }
        let collisions = common.collisions.as_mut().and_then(Option::as_mut);
        let equivalent = collisions
            .and_then(|collisions| collisions.find(Some(dir), name, || ignores_case(dir).unwrap_or(true)));
        equivalent.map_or(Ok(None), |equivalent| {
            child(self.opener, common.node, &equivalent)
        })
    }

    /// Deletes an entry from a restored directory whose inode flags in the snapshot are `flags`. If a restored entry
    /// was given a temporary name because this one was in its way, it is then renamed.
    fn remove(&mut self, dir: BorrowedFd<'_>, flags: u32, entry: DirEntry, path: &PathLink) -> Result<()> {
        let Some(target) = self.target else {
            return self.remove_all(dir, entry, path);
        };
        preserving_attributes(dir, target.trusted_flags(flags), || {
            let name = entry.name.clone();
            let outcome = self.remove_all(dir, entry, path);
            target
                .deferred
                .rename_replacement(dir, &path.path_of(&name)[1..], &name);
            outcome
        })
    }

    /// Deletes an entry recursively, deepest first. Mounts inside it are kept.
    fn remove_all(&mut self, dir: BorrowedFd<'_>, entry: DirEntry, path: &PathLink) -> Result<()> {
        let mut stack: Vec<DirInRemoval> = Vec::new();
        if let Removal::Entered(entered) = self.remove_or_enter(dir, entry, path) {
            stack.push(entered);
        }
        loop {
            check_cancelled(self.cancel)?;
            let is_too_deep = stack.len() >= DIR_DEPTH_MAX;
            let Some(top) = stack.last_mut() else { break };
            match self.lister.next(&mut top.listing, top.handle.as_fd()) {
                Ok(Some(entry)) => {
                    match self.remove_or_enter(top.handle.as_fd(), entry, &top.path) {
                        Removal::Removed => {}
                        Removal::Kept => top.has_kept_entry = true,
                        Removal::Entered(entered) if is_too_deep => {
                            top.has_kept_entry = true;
                            self.lister.release(Some(entered.listing));
                        }
                        Removal::Entered(entered) => stack.push(entered),
                    }
                    continue;
                }
                Ok(None) => {}
                Err(errno) => {
                    self.report_error(&top.path, "list", errno);
                    top.has_kept_entry = true;
                }
            }
            // The listing has ended. Delete the directory itself, unless an entry in it was kept.
            let Some(done) = stack.pop() else { break };
            let DirInRemoval {
                handle,
                listing,
                name,
                path,
                has_kept_entry,
                unlocked,
            } = done;
            unlocked.lock(handle.as_fd());
            drop(handle);
            self.lister.release(Some(listing));
            let parent = stack.last().map_or(dir, |parent| parent.handle.as_fd());
            let removed = !has_kept_entry && self.unlink(parent, &name, &path, true);
            if !removed && let Some(parent) = stack.last_mut() {
                parent.has_kept_entry = true;
            }
        }
        Ok(())
    }

    /// Deletes a non-directory, or enters a directory so that it can be emptied.
    fn remove_or_enter(&mut self, dir: BorrowedFd<'_>, entry: DirEntry, parent: &PathLink) -> Removal {
        let DirEntry { name, is_dir } = entry;
        let path = parent.below(&name);
        if is_mount(dir, &name) {
            self.mounts_kept += 1;
            return Removal::Kept;
        }
        // Snapshots never contain sockets, or the private directories of file systems, NAS devices and Holdfast. Keep
        // them.
        let is_never_backed_up = if is_dir {
            is_foreign(OsStr::from_bytes(&name)) || is_holdfast_dir(dir, &name)
        } else {
            is_socket(dir, &name)
        };
        if is_never_backed_up || self.exclusions.contains(&path, is_dir) {
            self.excluded_kept += 1;
            return Removal::Kept;
        }
        if self.keeps_for_server(dir, &name, &path) {
            return Removal::Kept;
        }
        if !is_dir {
            if let Some(error) = self
                .target
                .and_then(|target| inspect::in_use(target, dir, &name, &path))
            {
                self.problems.add(path.path(), &error);
                return Removal::Kept;
            }
            let gone = self.unlink(dir, &name, &path, false);
            return if gone { Removal::Removed } else { Removal::Kept };
        }
        let entered = open_dir_of_same_mount(dir, &name).and_then(|handle| {
            // A subvolume that the snapshot does not contain, possibly a file system snapshot. It must not be emptied.
            if fs::fstat(&handle)?.st_dev != fs::fstat(dir)?.st_dev {
                return Err(Errno::XDEV);
            }
            Ok((self.lister.list(handle.as_fd())?, handle))
        });
        match entered {
            Ok((listing, handle)) => Removal::Entered(DirInRemoval {
                unlocked: match self.target {
                    Some(_) => Unlocked::dir(handle.as_fd(), 0),
                    None => Unlocked::default(),
                },
                handle,
                listing,
                name,
                path,
                has_kept_entry: false,
            }),
            Err(Errno::XDEV) => {
                self.mounts_kept += 1;
                Removal::Kept
            }
            Err(errno) => {
                self.report_error(&path, "enter", errno);
                Removal::Kept
            }
        }
    }

    /// Reports a problem and returns `true` if the entry holds the data of a running database server.
    fn keeps_for_server(&self, dir: BorrowedFd<'_>, name: &[u8], path: &PathLink) -> bool {
        let is_kept =
            (self.server_files.as_ref()).is_some_and(|files| inspect::has_server_data(files, dir, name));
        if is_kept {
            let error = RestoreError::Target {
                target: shown(&path.path()),
                reason: "it belongs to a running database server, so nothing in it was deleted; select other files with --path",
            };
            self.problems.add(path.path(), &error);
        }
        is_kept
    }

    /// Deletes one entry. Returns whether it is gone or, in a preview, would be.
    fn unlink(&mut self, dir: BorrowedFd<'_>, name: &[u8], path: &PathLink, is_dir: bool) -> bool {
        if let Some(target) = self.target {
            let flags = if is_dir {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            match target
                .save(dir, || path.path())
                .and_then(|()| fs::unlinkat(dir, name, flags))
            {
                Ok(()) => {}
                Err(Errno::NOENT) => return true,
                Err(errno) => {
                    self.report_error(path, "remove", errno);
                    return false;
                }
            }
        }
        let path = path.path();
        self.on_removal.call(&path, is_dir);
        let relative = path.strip_prefix(b"/").unwrap_or(&path);
        self.removed.add(0, || join_path(&self.base, relative));
        true
    }

    fn report_error(&self, path: &PathLink, doing: &'static str, errno: Errno) {
        let path = path.path();
        let error = RestoreError::io(doing, shown(&path), errno);
        self.problems.add(path, &error);
    }
}
