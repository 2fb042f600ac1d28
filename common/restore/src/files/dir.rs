//! An open directory in the restore target, and the operations that create entries in it.
//!
//! The *target* is the directory that is restored to. A *tree* is one of the paths that a snapshot backed up, with
//! everything below it. A *problem* is a failure of one entry: it is reported, and the restore continues.

use super::{
    leftovers, lookup,
    metadata::{
        attributes::{Attributes, EXPOSED},
        deferred::DeferredKind,
        unlocked::Unlocked,
    },
    name_collisions::{NameCollisions, ignores_case},
    selection::{Placement, SelectedTree},
    target::Target,
};
use crate::{
    RestoreError, Result,
    files::metadata::{link_groups::HardLinks, link_key::LinkKey},
    path::{PathLink, names, shown},
    plan::{Conflict, IfExists, Step},
};
use holdfast_core::ErrorKind;
use holdfast_fs::{open_below, open_dir};
use holdfast_repo::Entry;
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// A new directory is private until its content and then its attributes are restored.
const INITIAL_MODE: Mode = Mode::RWXU;
/// The mode of ancestor directories for which the snapshot records nothing.
const ANCESTOR_MODE: Mode = Mode::RWXU
    .union(Mode::RGRP)
    .union(Mode::XGRP)
    .union(Mode::ROTH)
    .union(Mode::XOTH);

/// Sentinel error: the existing entry was modified after the restore plan was made, and must not be replaced.
const CHANGED: Errno = Errno::ALREADY;
/// Maximum number of bytes of the original name that are kept when an existing entry is renamed out of the way.
const DISPLACED_NAME_MAX: usize = 180;

/// An open directory in the target. Its attributes are set when the last reference is dropped, because adding entries
/// would change its times.
pub(super) struct Dir {
    handle: OwnedFd,
    pub(super) path: PathLink,
    /// The number of leading components of `path` that correspond to the target itself.
    base_depth: usize,
    /// The attributes to set on drop. `None` if the directory keeps its current ones.
    attributes: Option<Attributes>,
    /// Whether this restore created the directory, so that it has no conflicting entries.
    pub(super) is_new: bool,
    /// Whether the entire directory is selected, so that none of its entries was requested by name.
    is_fully_selected: bool,
    /// The mode and flags that were lifted to make the directory writable.
    unlocked: Unlocked,
    collisions: Option<Mutex<NameCollisions>>,
    /// The names of incomplete large files that earlier restores left here.
    pub(super) partials: Vec<Vec<u8>>,
    pub(super) target: Arc<Target>,
    /// The files with several hard links in the whole target.
    pub(super) links: Arc<HardLinks<Dir>>,
}

impl Dir {
    /// Opens the target itself. It acts as the tree's top directory if it receives the tree's content. An existing
    /// target keeps its attributes if the tree is only partly selected.
    pub(super) fn of_target(
        target: &Arc<Target>,
        links: &Arc<HardLinks<Self>>,
        selected: &SelectedTree<'_>,
    ) -> Result<Arc<Self>> {
        let mut dir = Self::from_handle(
            target.handle()?,
            PathLink::root(&selected.base),
            names(&selected.base).len(),
            target,
            links,
        );
        dir.is_fully_selected = selected.placement != Placement::AsEntry && selected.wanted.is_whole();
        if selected.placement != Placement::AsEntry && selected.ancestors.is_empty() {
            target.counts.dirs.fetch_add(1, Relaxed);
            dir.unlocked = Unlocked::dir(dir.fd(), 0);
        }
        if selected.sets_target_attributes(target.in_place) {
            let attributes = Attributes::from(&selected.entry);
            if !target.is_database_cluster {
                attributes.set_provisional(dir.fd(), target);
            }
            dir.attributes = Some(attributes);
        }
        Ok(dir.init_existing())
    }

    fn from_handle(
        handle: OwnedFd,
        path: PathLink,
        base_depth: usize,
        target: &Arc<Target>,
        links: &Arc<HardLinks<Self>>,
    ) -> Self {
        target.open_dirs.fetch_add(1, Relaxed);
        Self {
            handle,
            path,
            base_depth,
            attributes: None,
            is_new: false,
            is_fully_selected: false,
            unlocked: Unlocked::default(),
            collisions: None,
            partials: Vec::new(),
            target: Arc::clone(target),
            links: Arc::clone(links),
        }
    }

    /// Finishes opening a directory that may have existed before, and removes the leftovers of earlier restores from
    /// it.
    fn init_existing(mut self) -> Arc<Self> {
        self.target.note_file_system(self.fd());
        self.collisions = NameCollisions::of(self.fd()).map(Mutex::new);
        if self.target.in_place {
            self.partials = remove_leftovers(&self);
        }
        Arc::new(self)
    }

    /// Whether an entry is restored here, by the same rules that the restore plan used. A conflict is reported as a
    /// problem.
    pub(super) fn should_restore(&self, entry: &Entry) -> bool {
        let (target, name) = (&self.target, &entry.name);
        let collision = self.collisions.as_ref().and_then(|collisions| {
            let mut collisions = collisions.lock();
            collisions.add(name);
            collisions.find(Some(self.fd()), name, || self.ignores_case())
        });
        let step = match collision {
            Some(first) => Step::Refuse(Conflict::NameCollision(first)),
            None if self.is_new || !target.in_place || target.is_database_cluster => Step::Create,
            None if target.side_files.is_open(self.fd(), name) => Step::Keep,
            None if target.side_files.is_withheld(self.fd(), name) => Step::Keep,
            None => {
                // Without a database to protect, remove them before the snapshot's own side files are restored.
                if target.side_files.has_orphans(self.fd(), entry) {
                    self.remove_side_files(name);
                }
                let is_named = !self.is_fully_selected;
                let (step, _) = lookup::decide_step(self.fd(), entry, is_named, target.rules);
                step
            }
        };
        if let Step::Refuse(conflict) = &step {
            self.report_conflict(name, conflict);
        }
        matches!(step, Step::Create | Step::Merge | Step::Replace { .. })
    }

    /// Removes the stale side files of `name`, if it is a SQLite database. A failure is reported as a problem.
    pub(super) fn remove_side_files(&self, name: &[u8]) {
        if let Err(errno) = self
            .target
            .side_files
            .remove_stale(self.fd(), name, |side| self.save(side))
        {
            let reason = format!("delete its -wal, -shm and -journal files, which would corrupt it: {errno}");
            self.report_attribute_problem(name, Some(reason));
        }
    }

    /// Whether the directory ignores case. The test uses a new temporary file, because another process could rename an
    /// existing entry meanwhile.
    fn ignores_case(&self) -> bool {
        let probe = self.target.temporary_name();
        if self.create_new(&probe).is_err() {
            return ignores_case(self.fd()).unwrap_or(true);
        }
        let is_found = self.has(&probe.to_ascii_uppercase());
        self.remove(&probe);
        is_found
    }

    pub(super) fn report_conflict(&self, name: &[u8], conflict: &Conflict) {
        let host_path = format!(
            "{}/{}",
            self.target.display_path.trim_end_matches('/'),
            shown(&self.relative_path_of(name))
        );
        self.target
            .problems
            .push(conflict.problem(self.path.path_of(name), &host_path));
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }

    /// The path of an entry in this directory, relative to the target.
    pub(super) fn relative_path_of(&self, name: &[u8]) -> Vec<u8> {
        names(&self.path.path_of(name))
            .split_off(self.base_depth)
            .join(&b'/')
    }

    /// Opens or creates an ancestor directory of a tree, and returns whether it is new. An existing directory is used
    /// unchanged; a symlink is refused.
    pub(super) fn enter_ancestor(&self, name: &[u8]) -> Result<(Arc<Self>, bool)> {
        let is_new = match fs::mkdirat(self.fd(), name, ANCESTOR_MODE) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(errno) => return Err(self.entry_error("create", name, errno)),
        };
        let handle = open_dir(self.fd(), name).map_err(|errno| self.entry_error("enter", name, errno))?;
        if is_new {
            // The umask may lock out the owners of the files below. Errors are ignored, because some file systems have
            // no modes.
            let _ = fs::fchmod(&handle, ANCESTOR_MODE);
        }
        let dir = Self::from_handle(
            handle,
            self.path.below(name),
            self.base_depth,
            &self.target,
            &self.links,
        );
        Ok((dir.init_existing(), is_new))
    }

    /// Creates a directory of the snapshot, or merges it with an existing one. An existing directory keeps its
    /// attributes if it is only partly selected.
    pub(super) fn enter(&self, entry: &Entry, path: PathLink, is_fully_selected: bool) -> Result<Arc<Self>> {
        let name = &entry.name;
        let mut created = fs::mkdirat(self.fd(), name, INITIAL_MODE);
        if created == Err(Errno::EXIST) && self.target.may_replace && !self.has_dir(name) {
            // A file or a symlink exists where the snapshot has a directory.
            self.displace(name)
                .map_err(|e| self.entry_error("replace", name, e))?;
            created = fs::mkdirat(self.fd(), name, INITIAL_MODE);
        }
        match created {
            Ok(()) => {}
            // An otherwise empty target may have `lost+found`, and so may the snapshot.
            Err(Errno::EXIST) if self.target.may_replace || name[..] == *holdfast_fs::LOST_AND_FOUND => {}
            Err(errno) => return Err(self.entry_error("create", name, errno)),
        }
        let handle = open_dir(self.fd(), name).map_err(|errno| self.entry_error("enter", name, errno))?;
        let target = &self.target;
        target.counts.dirs.fetch_add(1, Relaxed);
        let mut dir = Self::from_handle(handle, path, self.base_depth, target, &self.links);
        (dir.is_new, dir.is_fully_selected) = (created.is_ok(), is_fully_selected);
        let replaces_attributes = is_fully_selected && target.rules.if_exists == IfExists::Replace;
        dir.attributes =
            (replaces_attributes || dir.is_new || !target.in_place).then(|| Attributes::from(entry));
        if !replaces_attributes && let Some(attributes) = &dir.attributes {
            attributes.set_provisional(dir.fd(), target);
        }
        if dir.is_new {
            // A new directory is checked for name collisions if its parent is.
            dir.collisions = self.collisions.as_ref().map(|_| Mutex::default());
            return Ok(Arc::new(dir));
        }
        dir.unlocked = Unlocked::dir(dir.fd(), target.trusted_flags(Attributes::flags_of(entry)));
        Ok(dir.init_existing())
    }

    /// Defers the rename or deletion of the entry `name`. Returns false if too many are deferred.
    fn defer(&self, name: &[u8], current_name: &[u8], kind: DeferredKind) -> bool {
        self.target.deferred.add(
            self.relative_path_of(name),
            self.path.path_of(name),
            current_name,
            kind,
        )
    }

    /// Frees a name for a directory. The existing entry is kept under a visible name until everything is restored.
    fn displace(&self, name: &[u8]) -> rustix::io::Result<()> {
        if self.target.is_database_cluster || !self.target.in_place {
            return fs::unlinkat(self.fd(), name, AtFlags::empty());
        }
        self.check_unchanged(name)?;
        self.save(name)?;
        let text = String::from_utf8_lossy(name);
        let text = &text[..text.floor_char_boundary(DISPLACED_NAME_MAX)];
        let displaced_name = [text.as_bytes(), b".before", &self.target.temporary_name()].concat();
        fs::renameat(self.fd(), name, self.fd(), &displaced_name[..])?;
        if !self.defer(name, &displaced_name, DeferredKind::Displaced) {
            self.report_attribute_problem(
                name,
                Some(format!(
                    "the previous entry with this name was kept as {}",
                    shown(&displaced_name)
                )),
            );
        }
        Ok(())
    }

    fn save(&self, name: &[u8]) -> rustix::io::Result<()> {
        self.target.save(self.fd(), || self.relative_path_of(name))
    }

    /// Fails if the existing entry must be kept. Called just before it is replaced, because fetching data and
    /// confirming the plan take time.
    fn check_unchanged(&self, name: &[u8]) -> rustix::io::Result<()> {
        let target = &self.target;
        let is_kept = |existing| {
            target.rules.if_exists == IfExists::Keep || target.start_time.precedes_modification_of(&existing)
        };
        if target.reuses_existing
            && !target.is_database_cluster
            && lookup::try_stat(self.fd(), name)?.is_some_and(is_kept)
        {
            return Err(CHANGED);
        }
        Ok(())
    }

    /// Whether a file with this name replaces an existing entry, and must therefore be synced first.
    pub(super) fn replaces(&self, name: &[u8]) -> bool {
        self.target.in_place && !self.target.is_database_cluster && !self.is_new && self.has(name)
    }

    /// Whether an entry with this name exists.
    pub(super) fn has(&self, name: &[u8]) -> bool {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        !matches!(fs::statat(self.fd(), name, flags), Err(Errno::NOENT))
    }

    fn has_dir(&self, name: &[u8]) -> bool {
        fs::statat(self.fd(), name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory)
    }

    /// Creates a file for restored content. It gets a temporary name, which is returned, if it may replace an entry.
    pub(super) fn create_file(&self, name: &[u8]) -> Result<(OwnedFd, Option<Vec<u8>>)> {
        let temporary = self.target.may_replace.then(|| self.target.temporary_name());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let current_name = temporary.as_deref().unwrap_or(name);
        let file = open_below(self.fd(), current_name, flags, Mode::RUSR | Mode::WUSR)
            .map_err(|errno| self.entry_error("create", name, errno))?;
        Ok((file, temporary))
    }

    /// Creates a file, and fails if the name exists.
    pub(super) fn create_new(&self, name: &[u8]) -> rustix::io::Result<OwnedFd> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        open_below(self.fd(), name, flags, Mode::RUSR | Mode::WUSR)
    }

    /// Renames an entry from its `temporary` name, if it has one, to its final name. `flags` are its inode flags in the
    /// snapshot. Returns the entry's current name, which is still the temporary one if the rename must wait until a
    /// directory of that name is deleted.
    pub(super) fn rename_into_place<'n>(
        &self,
        temporary: Option<&'n [u8]>,
        name: &'n [u8],
        flags: u32,
    ) -> rustix::io::Result<&'n [u8]> {
        let Some(temporary) = temporary else {
            return Ok(name);
        };
        let target = &self.target;
        self.check_unchanged(name)?;
        if !self.is_new && target.rules.if_exists != IfExists::Keep {
            self.save(name)?;
        }
        let rename = || {
            if target.reuses_existing && target.rules.if_exists == IfExists::Keep {
                // Another process may have created the name since the check. Some file systems lack this flag.
                match fs::renameat_with(self.fd(), temporary, self.fd(), name, fs::RenameFlags::NOREPLACE) {
                    Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {}
                    Err(Errno::EXIST) => return Err(CHANGED),
                    outcome => return outcome,
                }
            }
            fs::renameat(self.fd(), temporary, self.fd(), name)
        };
        match rename() {
            Err(Errno::ISDIR)
                if target.rules.delete
                    && !target.is_database_cluster
                    && self.defer(name, temporary, DeferredKind::Replacement(flags)) =>
            {
                return Ok(temporary);
            }
            // The existing file may be immutable or append-only. Lift those flags and retry.
            Err(Errno::PERM) if flags != 0 => {
                let old = holdfast_fs::open_file(self.fd(), name).map_err(|_| Errno::PERM)?;
                let unlocked = Unlocked::flags(old.as_fd(), target.trusted_flags(flags));
                let renamed = rename();
                // Put the flags back if the old file still exists, because it has other hard links or the rename
                // failed.
                if fs::fstat(&old).is_ok_and(|stat| stat.st_nlink > 0) {
                    unlocked.lock(old.as_fd());
                }
                renamed?;
            }
            outcome => outcome?,
        }
        Ok(name)
    }

    /// Removes an incomplete entry. A failure is only logged.
    pub(super) fn remove(&self, name: &[u8]) {
        if let Err(errno) = fs::unlinkat(self.fd(), name, AtFlags::empty()) {
            tracing::warn!(path = %shown(&self.path.path_of(name)), error = %errno, "cannot remove an incomplete file");
        }
    }

    /// Sets all attributes of an entry except its inode flags.
    pub(super) fn set_attributes(
        &self,
        file: BorrowedFd<'_>,
        name: &[u8],
        attributes: &Attributes,
    ) -> Result<()> {
        let attribute_problem = attributes.set(file, &self.target);
        let attribute_problem =
            attribute_problem.map_err(|errno| self.entry_error("set the attributes of", name, errno))?;
        self.report_attribute_problem(name, attribute_problem);
        Ok(())
    }

    pub(super) fn report_attribute_problem(&self, name: &[u8], attribute_problem: Option<String>) {
        if let Some(reason) = attribute_problem {
            self.target
                .add_problem(self.path.path_of(name), ErrorKind::Io, reason);
        }
    }

    /// The error for a failed operation on the entry `name`. Sentinel errors get their own variants.
    pub(super) fn entry_error(&self, doing: &'static str, name: &[u8], errno: Errno) -> RestoreError {
        let path = shown(&self.path.path_of(name));
        match errno {
            CHANGED => RestoreError::Changed(path),
            EXPOSED => RestoreError::Exposed(path),
            errno => RestoreError::io(doing, path, errno),
        }
    }

    /// Like [`Self::report_or_abort`], for an entry that was not created. Also releases the hard links that wait for
    /// it.
    pub(super) fn abandon_entry(&self, entry: &Entry, error: RestoreError) -> Result<()> {
        if let Some(key) = LinkKey::of(entry) {
            self.links.record_failed(key);
        }
        self.report_or_abort(&entry.name, error)
    }

    /// Records an error that affects only one entry. Returns any other error, which aborts the restore.
    pub(super) fn report_or_abort(&self, name: &[u8], error: RestoreError) -> Result<()> {
        if error.is_local() {
            self.target.problems.add(self.path.path_of(name), &error);
            Ok(())
        } else {
            Err(error)
        }
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        self.target.open_dirs.fetch_sub(1, Relaxed);
        let Some(attributes) = &self.attributes else {
            return self.unlocked.lock(self.fd());
        };
        let attribute_problem = attributes.set(self.fd(), &self.target);
        attributes.set_flags(self.fd(), &self.target);
        let reason = attribute_problem.unwrap_or_else(|errno| {
            Some(match errno {
                EXPOSED => "it was private, but the target file system lets other users read it".into(),
                errno => format!("its owner, mode or times cannot be set: {errno}"),
            })
        });
        if let Some(reason) = reason {
            self.target.add_problem(self.path.path(), ErrorKind::Io, reason);
        }
    }
}

/// Deletes the temporary files of earlier restores from a directory, except for incomplete large files, whose names it
/// returns. The target is locked, so none of those restores is still running.
fn remove_leftovers(dir: &Dir) -> Vec<Vec<u8>> {
    let own_prefix = dir.target.temporary_prefix();
    let mut partials = Vec::new();
    for name in leftovers::list_temporary(dir.fd())
        .into_iter()
        .filter(|name| !name.starts_with(own_prefix.as_bytes()))
    {
        // Only the temporary name of a large file has a suffix, which starts with `_`.
        if name.contains(&b'_') && dir.defer(&name, &name, DeferredKind::Partial) {
            partials.push(name);
            continue;
        }
        tracing::info!(name = %crate::shown(&name), "removing a temporary file of an earlier restore");
        // A file that cannot be deleted is harmless.
        let _ = fs::unlinkat(dir.fd(), &name[..], AtFlags::empty());
    }
    partials
}
