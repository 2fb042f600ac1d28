//! A directory below the target, held open while things are put into it.

use super::{
    leftovers, lookup,
    metadata::{
        attributes::{Attributes, EXPOSED},
        deferred::Waiting,
        hard_links::LinkKey,
        unlocked::Unlocked,
    },
    name_collisions::{Twins, ignores_case},
    selection::{Part, Place},
    target::Target,
};
use crate::{
    RestoreError, Result,
    path::{PathLink, names, shown},
    plan::{Conflict, IfExists, Step},
};
use holdfast_core::ErrorKind;
use holdfast_fs::open_below;
use holdfast_repo::{Entry, EntryKind};
use parking_lot::Mutex;
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags},
    io::Errno,
};
use std::{
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// Private until its content and then its attributes are there.
const MODE_MEANWHILE: Mode = Mode::RWXU;
/// Mode of directories that only lead to a tree; the snapshot knows nothing of them.
const MODE_PASSAGE: Mode = Mode::RWXU
    .union(Mode::RGRP)
    .union(Mode::XGRP)
    .union(Mode::ROTH)
    .union(Mode::XOTH);

/// What has a name was written since the plan, and does not give way.
const CHANGED: Errno = Errno::ALREADY;
/// Bytes of a name that are kept in the name under which it is set aside.
const DISPLACED_NAME_MAX: usize = 180;

/// The last one to let go of a directory sets its attributes: then nothing is put into it any more,
/// which would change its times.
pub(super) struct Dir {
    handle: OwnedFd,
    pub(super) path: PathLink,
    /// So many names of its path lead to the target, the others from there to it.
    above: usize,
    attributes: Option<Attributes>,
    /// This restore made it: nothing is in the way there.
    is_new: bool,
    /// All of it is wanted, so that nothing in it was asked for by name.
    is_whole: bool,
    unlocked: Unlocked,
    twins: Option<Mutex<Twins>>,
    /// Parts of large files that earlier restores left.
    pub(super) partials: Vec<Vec<u8>>,
    pub(super) target: Arc<Target>,
}

impl Dir {
    /// The target itself, as the directory of a tree if it takes that one's content.
    /// Where only a part of that is wanted, what was there keeps its attributes.
    pub(super) fn of_target(target: &Arc<Target>, part: &Part<'_>) -> Result<Arc<Self>> {
        let mut dir = Self::held(
            target.handle()?,
            (PathLink::root(&part.base), names(&part.base).len()),
            target,
        );
        dir.is_whole = part.place != Place::Under && part.wanted.is_whole();
        if part.place != Place::Under && part.way.is_empty() {
            target.counts.dirs.fetch_add(1, Relaxed);
            dir.unlocked = Unlocked::dir(dir.fd(), 0);
        }
        if part.place == Place::Target && (dir.is_whole || !target.in_place) {
            let attributes = Attributes::from(&part.entry);
            if !target.is_cluster {
                attributes.set_meanwhile(dir.fd(), target);
            }
            dir.attributes = Some(attributes);
        }
        Ok(dir.found())
    }

    fn held(handle: OwnedFd, (path, above): (PathLink, usize), target: &Arc<Target>) -> Self {
        target.open_dirs.fetch_add(1, Relaxed);
        Self {
            handle,
            path,
            above,
            attributes: None,
            is_new: false,
            is_whole: false,
            unlocked: Unlocked::default(),
            twins: None,
            partials: Vec::new(),
            target: Arc::clone(target),
        }
    }

    /// One that may have been there before: without what earlier restores left in it.
    fn found(mut self) -> Arc<Self> {
        self.target.note_file_system(self.fd());
        self.twins = Twins::of(self.fd()).map(Mutex::new);
        if self.target.in_place {
            self.partials = leftovers::remove(&self);
        }
        Arc::new(self)
    }

    /// Whether an entry is restored here, by the same rules that made the plan. A conflict is noted.
    pub(super) fn admits(&self, entry: &Entry) -> bool {
        let (target, name) = (&self.target, &entry.name);
        let twin = self.twins.as_ref().and_then(|twins| {
            let mut twins = twins.lock();
            twins.add(name);
            twins.find(Some(self.fd()), name, || self.ignores_case())
        });
        let step = match twin {
            Some(first) => Step::Refuse(Conflict::Twin(first)),
            None if self.is_new || !target.in_place || target.is_cluster => Step::Create,
            None => lookup::step(self.fd(), entry, !self.is_whole, target.rules).0,
        };
        if let Step::Refuse(conflict) = &step {
            self.refuse(name, conflict);
        }
        matches!(step, Step::Create | Step::Merge | Step::Replace { .. })
    }

    /// Tried with a file of our own, which nobody renames meanwhile.
    fn ignores_case(&self) -> bool {
        let probe = self.target.temporary_name();
        if self.create_new(&probe).is_err() {
            return ignores_case(self.fd()).unwrap_or(true);
        }
        let is_found = self.has(&probe.to_ascii_uppercase());
        self.remove(&probe);
        is_found
    }

    pub(super) fn refuse(&self, name: &[u8], conflict: &Conflict) {
        let place = format!(
            "{}/{}",
            self.target.shown.trim_end_matches('/'),
            shown(&self.way_to(name))
        );
        self.target
            .problems
            .push(conflict.problem(self.path.path_of(name), &place));
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }

    /// The path that leads from the target to a name in it.
    pub(super) fn way_to(&self, name: &[u8]) -> Vec<u8> {
        names(&self.path.path_of(name)).split_off(self.above).join(&b'/')
    }

    /// A directory that only leads to a tree, and whether it is new. One that is there is used as it is; a link is refused.
    pub(super) fn passage(&self, name: &[u8]) -> Result<(Arc<Self>, bool)> {
        let is_new = match fs::mkdirat(self.fd(), name, MODE_PASSAGE) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(errno) => return Err(self.failed("create", name, errno)),
        };
        let handle = open_dir(self.fd(), name).map_err(|errno| self.failed("enter", name, errno))?;
        if is_new {
            // This process' umask keeps others out, who own what lies below. Some file systems have no modes.
            let _ = fs::fchmod(&handle, MODE_PASSAGE);
        }
        let path = (self.path.below(name), self.above);
        Ok((Self::held(handle, path, &self.target).found(), is_new))
    }

    /// A directory of the snapshot, made, or merged with one that is there. Where only a part of it is wanted, one that is there
    /// keeps its attributes.
    pub(super) fn enter(&self, entry: &Entry, path: PathLink, is_whole: bool) -> Result<Arc<Self>> {
        let name = &entry.name;
        let mut made = fs::mkdirat(self.fd(), name, MODE_MEANWHILE);
        if made == Err(Errno::EXIST) && self.target.replace && !self.holds_dir(name) {
            // A file or a link where the snapshot has a directory.
            self.displace(name).map_err(|e| self.failed("replace", name, e))?;
            made = fs::mkdirat(self.fd(), name, MODE_MEANWHILE);
        }
        match made {
            Ok(()) => {}
            // An otherwise empty target may have `lost+found`, and so may the snapshot.
            Err(Errno::EXIST) if self.target.replace || name[..] == *holdfast_postgres::LOST_AND_FOUND => {}
            Err(errno) => return Err(self.failed("create", name, errno)),
        }
        let handle = open_dir(self.fd(), name).map_err(|errno| self.failed("enter", name, errno))?;
        let target = &self.target;
        target.counts.dirs.fetch_add(1, Relaxed);
        let mut dir = Self::held(handle, (path, self.above), target);
        (dir.is_new, dir.is_whole) = (made.is_ok(), is_whole);
        let is_replaced = is_whole && target.rules.if_exists == IfExists::Replace;
        dir.attributes = (is_replaced || dir.is_new || !target.in_place).then(|| Attributes::from(entry));
        if let Some(attributes) = dir.attributes.as_ref().filter(|_| !is_replaced) {
            attributes.set_meanwhile(dir.fd(), target);
        }
        if dir.is_new {
            dir.twins = self.twins.as_ref().map(|_| Mutex::default());
            return Ok(Arc::new(dir));
        }
        dir.unlocked = Unlocked::dir(dir.fd(), target.trusted(Attributes::flags_of(entry)));
        Ok(dir.found())
    }

    /// Frees a name for a directory. What has it stays beside it, under a name that people see, until everything is restored.
    fn displace(&self, name: &[u8]) -> rustix::io::Result<()> {
        if self.target.is_cluster || !self.target.in_place {
            return fs::unlinkat(self.fd(), name, AtFlags::empty());
        }
        self.check_unchanged(name)?;
        let text = String::from_utf8_lossy(name);
        let text = &text[..text.floor_char_boundary(DISPLACED_NAME_MAX)];
        let aside = [text.as_bytes(), b".before", &self.target.temporary_name()].concat();
        fs::renameat(self.fd(), name, self.fd(), &aside[..])?;
        if !self.target.deferred.add(self, name, &aside, Waiting::Displaced) {
            self.note_left(
                name,
                Some(format!(
                    "the previous entry with this name was kept as {}",
                    shown(&aside)
                )),
            );
        }
        Ok(())
    }

    /// Asked at the last moment before something gives way: fetching takes time, and so does a person who reads the plan.
    fn check_unchanged(&self, name: &[u8]) -> rustix::io::Result<()> {
        let target = &self.target;
        let is_kept = |there| target.rules.if_exists == IfExists::Keep || target.began.precedes(&there);
        if target.rewrite && !target.is_cluster && lookup::try_stat(self.fd(), name)?.is_some_and(is_kept) {
            return Err(CHANGED);
        }
        Ok(())
    }

    /// Whether something gives way to a file of that name, which must then be on disk first.
    pub(super) fn replaces(&self, name: &[u8]) -> bool {
        self.target.in_place && !self.target.is_cluster && !self.is_new && self.has(name)
    }

    /// Whether anything has that name.
    pub(super) fn has(&self, name: &[u8]) -> bool {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        !matches!(fs::statat(self.fd(), name, flags), Err(Errno::NOENT))
    }

    fn holds_dir(&self, name: &[u8]) -> bool {
        fs::statat(self.fd(), name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory)
    }

    /// A new file for content, and the temporary name that it has where it will replace something.
    pub(super) fn create_file(&self, name: &[u8]) -> Result<(OwnedFd, Option<Vec<u8>>)> {
        let temporary = self.target.replace.then(|| self.target.temporary_name());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let now = temporary.as_deref().unwrap_or(name);
        let file = open_below(self.fd(), now, flags, Mode::RUSR | Mode::WUSR)
            .map_err(|errno| self.failed("create", name, errno))?;
        Ok((file, temporary))
    }

    /// A new file, where nothing is.
    pub(super) fn create_new(&self, name: &[u8]) -> rustix::io::Result<OwnedFd> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        open_below(self.fd(), name, flags, Mode::RUSR | Mode::WUSR)
    }

    /// Gives something with these flags its final name, and returns the name that it has now: where a directory is to be deleted for it, it
    /// waits for that.
    pub(super) fn settle<'n>(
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
        let rename = || fs::renameat(self.fd(), temporary, self.fd(), name);
        match rename() {
            Err(Errno::ISDIR)
                if target.rules.delete
                    && !target.is_cluster
                    && target
                        .deferred
                        .add(self, name, temporary, Waiting::Replacement(flags)) =>
            {
                return Ok(temporary);
            }
            Err(Errno::PERM) if flags != 0 => {
                let old = holdfast_fs::open_file(self.fd(), name).map_err(|_| Errno::PERM)?;
                let unlocked = Unlocked::flags(old.as_fd(), target.trusted(flags));
                let renamed = rename();
                // It may have other names, or have kept this one.
                if fs::fstat(&old).is_ok_and(|stat| stat.st_nlink > 0) {
                    unlocked.lock(old.as_fd());
                }
                renamed?;
            }
            outcome => outcome?,
        }
        Ok(name)
    }

    /// Gives a whole file its name, and then what would have forbidden that: its flags, and its further names.
    pub(super) fn commit(
        self: &Arc<Self>,
        file: BorrowedFd<'_>,
        temporary: Option<&[u8]>,
        name: &[u8],
        attributes: &Attributes,
    ) -> Result<()> {
        let now = self
            .settle(temporary, name, attributes.flags)
            .map_err(|errno| self.failed("replace", name, errno))?;
        if attributes.link.is_some() {
            self.target.links.made(self, now, attributes, fs::fstat(file));
        } else if now == name {
            attributes.set_flags(file, &self.target);
        }
        Ok(())
    }

    pub(super) fn remove(&self, name: &[u8]) {
        if let Err(errno) = fs::unlinkat(self.fd(), name, AtFlags::empty()) {
            tracing::warn!(path = %shown(&self.path.path_of(name)), error = %errno, "cannot remove an incomplete file");
        }
    }

    /// A link, fifo or device.
    pub(super) fn make_special(self: &Arc<Self>, entry: &Entry) -> Result<()> {
        let temporary = self.target.replace.then(|| self.target.temporary_name());
        let now = temporary.as_deref().unwrap_or(&entry.name);
        let mode = Mode::RUSR | Mode::WUSR;
        let (kind, device) = match &entry.kind {
            EntryKind::Symlink { .. } => (FileType::Symlink, 0),
            EntryKind::Fifo => (FileType::Fifo, 0),
            EntryKind::CharDevice { rdev } => (FileType::CharacterDevice, *rdev),
            EntryKind::BlockDevice { rdev } => (FileType::BlockDevice, *rdev),
            EntryKind::File { .. } | EntryKind::Dir { .. } => {
                return Err(self.failed("create", &entry.name, Errno::INVAL));
            }
        };
        let made = match &entry.kind {
            EntryKind::Symlink { target } => fs::symlinkat(&target[..], self.fd(), now),
            _ => fs::mknodat(self.fd(), now, kind, mode, device),
        };
        made.map_err(|errno| self.failed("create", &entry.name, errno))?;
        let attributes = Attributes::from(entry);
        let now = attributes
            .set_at(self.fd(), now, kind, &self.target)
            .map(|left| self.note_left(&entry.name, left))
            .map_err(|errno| self.failed("set the attributes of", &entry.name, errno))
            .and_then(|()| {
                self.settle(temporary.as_deref(), &entry.name, 0)
                    .map_err(|errno| self.failed("replace", &entry.name, errno))
            })
            .inspect_err(|_| self.remove(now))?;
        let count = if kind == FileType::Symlink {
            &self.target.counts.symlinks
        } else {
            &self.target.counts.others
        };
        count.fetch_add(1, Relaxed);
        if attributes.link.is_some() {
            let stat = fs::statat(self.fd(), now, AtFlags::SYMLINK_NOFOLLOW);
            self.target.links.made(self, now, &attributes, stat);
        }
        Ok(())
    }

    /// Sets what an entry has besides its content and its flags.
    pub(super) fn set_attributes(
        &self,
        file: BorrowedFd<'_>,
        name: &[u8],
        attributes: &Attributes,
    ) -> Result<()> {
        let left = attributes.set(file, &self.target);
        let left = left.map_err(|errno| self.failed("set the attributes of", name, errno))?;
        self.note_left(name, left);
        Ok(())
    }

    fn note_left(&self, name: &[u8], left: Option<String>) {
        if let Some(reason) = left {
            self.target
                .add_problem(self.path.path_of(name), ErrorKind::Io, reason);
        }
    }

    pub(super) fn failed(&self, doing: &'static str, name: &[u8], errno: Errno) -> RestoreError {
        let path = shown(&self.path.path_of(name));
        match errno {
            CHANGED => RestoreError::Changed(path),
            EXPOSED => RestoreError::Exposed(path),
            errno => RestoreError::io(doing, path, errno),
        }
    }

    /// [`Self::problem`] of an entry that is not made, so that further names of it do not wait.
    pub(super) fn give_up(&self, entry: &Entry, error: RestoreError) -> Result<()> {
        if let Some(key) = LinkKey::of(entry) {
            self.target.links.failed(key);
        }
        self.problem(&entry.name, error)
    }

    /// Notes an error of one entry and goes on, or gives it back when going on makes no sense.
    pub(super) fn problem(&self, name: &[u8], error: RestoreError) -> Result<()> {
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
        let left = attributes.set(self.fd(), &self.target);
        attributes.set_flags(self.fd(), &self.target);
        let reason = left.unwrap_or_else(|errno| {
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

pub(super) fn open_dir(above: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<OwnedFd> {
    open_below(above, name, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())
}
