//! The operations of an overlay on the directory below its mount.
//!
//! The kernel has already checked the caller's permissions. Paths are opened without following symlinks, so the owner of
//! the directory cannot lead a process that runs as root out of it.

use super::{DeferredFile, Pages, nodes::Nodes, split};
use holdfast_fs::{open_below, open_dir};
use parking_lot::{Mutex, MutexGuard};
use rustix::{
    fs::{self, AtFlags, FileType, Gid, Mode, OFlags, RenameFlags, Uid},
    io::Errno,
    process::{getegid, geteuid},
    thread::{set_thread_res_gid, set_thread_res_uid},
};
use std::{
    fs::{File, Metadata},
    io::{ErrorKind, Result},
    os::fd::{AsRawFd as _, OwnedFd},
    sync::Arc,
    thread,
    time::Duration,
};

/// The mode bits that callers may set. Set-ID bits would take effect below the mount.
const PERMITTED_MODE: u32 = 0o1777;
/// Interval between checks for a file that is still to arrive.
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Whether another process is still to add a file below the mount. Only `Pending` may change to another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// If the file is absent, it does not exist.
    NotExpected,
    /// If it is absent, its lookup waits.
    Pending,
    /// If it is absent, its lookup fails with `EIO`.
    Failed,
}

/// Determines the [`Arrival`] of a path below the mounted directory.
type ArrivalOf = Box<dyn Fn(&[u8]) -> Arrival + Send + Sync>;

/// The differences between the mounted view and the directory below it.
pub struct Extras {
    /// The possible names and the handle of a top-level directory that the mount hides.
    pub hidden: (&'static [&'static str], OwnedFd),
    /// A path that the mount shows, and the name that this file has in the same directory below the mount.
    pub alias: (&'static [u8], &'static [u8]),
    /// The top-level name of a read-only file that is not listed, and the function that generates its content.
    pub status_name: &'static [u8],
    pub status: Box<dyn Fn() -> Vec<u8> + Send + Sync>,
    pub arrival: ArrivalOf,
}

/// One mounted directory.
pub struct Overlay {
    /// The directory below the mount.
    pub root: OwnedFd,
    pub(super) files: Vec<Arc<DeferredFile>>,
    pub(super) pages: Arc<Pages>,
    pub(super) extras: Option<Extras>,
    /// Whether `Extras::alias` still applies. Held while the aliased file is accessed by name.
    has_alias: Mutex<bool>,
    pub(super) nodes: Mutex<Nodes>,
}

/// A name in an open directory below the mount.
pub(super) struct Entry<'o> {
    pub(super) dir: OwnedFd,
    pub(super) name: Vec<u8>,
    overlay: &'o Overlay,
    _alias: Option<MutexGuard<'o, bool>>,
}

impl Entry<'_> {
    /// Opens the entry itself, even if it is a symlink or a socket.
    pub(super) fn handle(&self) -> Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = fs::openat(&self.dir, &self.name[..], flags, Mode::empty())?;
        Ok(self.overlay.unless_hidden(handle)?.into())
    }

    pub(super) fn open(&self, flags: OFlags) -> Result<File> {
        Ok(open_below(&self.dir, &self.name, flags | OFlags::NONBLOCK, Mode::empty())?.into())
    }

    pub(super) fn set_mode(&self, mode: u32) -> Result<()> {
        let handle = self.handle()?;
        let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
        Ok(fs::chmod(path, Mode::from_raw_mode(mode & PERMITTED_MODE))?)
    }
}

/// The process that creates an entry.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub uid: u32,
    pub gid: u32,
}

/// Why a file is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Read,
    Write,
}

/// A new entry of a directory.
pub(super) enum NewEntry<'n> {
    /// A regular file, directory, FIFO or socket, and its mode.
    Node(FileType, u32),
    Symlink(&'n [u8]),
    /// Another name for this inode.
    Link(u64),
}

impl Overlay {
    pub fn new(
        root: OwnedFd,
        files: Vec<Arc<DeferredFile>>,
        pages: &Arc<Pages>,
        extras: Option<Extras>,
    ) -> Arc<Self> {
        Arc::new(Self {
            root,
            nodes: Mutex::new(Nodes::new(&files)),
            files,
            pages: Arc::clone(pages),
            has_alias: Mutex::new(extras.is_some()),
            extras,
        })
    }

    /// Durably gives the aliased file the name under which the mount shows it.
    pub fn end_alias(&self) -> Result<()> {
        let mut has_alias = self.has_alias.lock();
        let Some((shown, stored)) = self
            .extras
            .as_ref()
            .map(|extras| extras.alias)
            .filter(|_| *has_alias)
        else {
            return Ok(());
        };
        let (parent, name) = split(shown);
        let dir = open_dir(&self.root, parent)?;
        fs::renameat(&dir, stored, &dir, name)?;
        *has_alias = false;
        Ok(fs::fsync(&dir)?)
    }

    pub(super) fn path(&self, ino: u64) -> Result<Vec<u8>> {
        let path = self.nodes.lock().get(ino).and_then(|node| node.path.clone());
        Ok(path.ok_or(Errno::NOENT)?)
    }

    fn child_path(&self, parent: u64, name: &[u8]) -> Result<Vec<u8>> {
        Ok(joined(&self.path(parent)?, name))
    }

    /// Whether the mount hides this path.
    fn is_hidden(&self, path: &[u8]) -> bool {
        self.extras.as_ref().is_some_and(|extras| {
            let (shown, stored) = extras.alias;
            extras.hidden.0.iter().any(|name| name.as_bytes() == path)
                || path == extras.status_name
                || split(path) == (split(shown).0, stored)
        })
    }

    /// Refuses the hidden directory under any name. The owner of the directory below the mount can rename it to a name
    /// whose permissions the kernel has cached.
    fn unless_hidden(&self, handle: OwnedFd) -> Result<OwnedFd> {
        if let Some(extras) = &self.extras {
            let (found, hidden) = (fs::fstat(&handle)?, fs::fstat(&extras.hidden.1)?);
            if (found.st_dev, found.st_ino) == (hidden.st_dev, hidden.st_ino) {
                return Err(Errno::NOENT.into());
            }
        }
        Ok(handle)
    }

    pub(super) fn entry(&self, path: &[u8]) -> Result<Entry<'_>> {
        if self.is_hidden(path) {
            return Err(Errno::NOENT.into());
        }
        let (parent, name) = split(path);
        let alias = self
            .extras
            .as_ref()
            .map(|extras| extras.alias)
            .filter(|(shown, _)| *shown == path);
        let guard = alias.map(|_| self.has_alias.lock());
        let name = match (alias, guard.as_deref()) {
            (Some((_, stored)), Some(true)) => stored,
            _ if name.is_empty() => b".",
            _ => name,
        };
        Ok(Entry {
            dir: self.unless_hidden(open_dir(&self.root, parent)?)?,
            name: name.to_vec(),
            overlay: self,
            _alias: guard,
        })
    }

    /// Looks up a name, and counts the lookup.
    pub(super) fn lookup(&self, parent: u64, name: &[u8]) -> Result<(u64, Metadata)> {
        let path = self.child_path(parent, name)?;
        let metadata = self.entry(&path)?.handle()?.metadata()?;
        Ok((self.nodes.lock().remember(path), metadata))
    }

    pub(super) fn arrival(&self, parent: u64, name: &[u8]) -> Arrival {
        match (&self.extras, self.child_path(parent, name)) {
            (Some(extras), Ok(path)) => (extras.arrival)(&path),
            _ => Arrival::NotExpected,
        }
    }

    /// Like [`Self::lookup`], for a file that may still arrive. The wait ends at the latest with the process that adds it.
    pub(super) fn wait_for(&self, parent: u64, name: &[u8]) -> Result<(u64, Metadata)> {
        loop {
            // Ask first, because the file could arrive between a failed lookup and the answer.
            let arrival = self.arrival(parent, name);
            let found = self.lookup(parent, name);
            let is_absent = found
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::NotFound);
            match arrival {
                Arrival::Pending if is_absent => thread::park_timeout(ARRIVAL_POLL_INTERVAL),
                Arrival::Failed if is_absent => return Err(Errno::IO.into()),
                _ => return found,
            }
        }
    }

    pub(super) fn metadata(&self, ino: u64) -> Result<Metadata> {
        match self.file(ino) {
            Ok((file, _)) => file.metadata(),
            Err(_) => self.entry(&self.path(ino)?)?.handle()?.metadata(),
        }
    }

    /// Opens a regular file for one more user. A writer is refused now if its cached writes would fail later.
    pub(super) fn open(&self, ino: u64, purpose: Purpose) -> Result<()> {
        // After a lost write, even the size of a file may be outdated.
        self.pages.refuse_after_loss()?;
        if let Some((file, users)) = self.nodes.lock().get(ino).and_then(|node| node.open.as_mut())
            && (purpose == Purpose::Read || fs::fcntl_getfl(&**file)?.contains(OFlags::RDWR))
        {
            *users += 1;
            return Ok(());
        }
        let entry = self.entry(&self.path(ino)?)?;
        let file = entry
            .open(OFlags::RDWR)
            .or_else(|error| match Errno::from_io_error(&error) {
                Some(Errno::ACCESS) if purpose == Purpose::Read => entry.open(OFlags::RDONLY),
                _ => Err(error),
            })?;
        let mut nodes = self.nodes.lock();
        let node = nodes.get(ino).ok_or(Errno::NOENT)?;
        node.open = Some(match node.open.take() {
            Some((shared, users)) if purpose == Purpose::Read => (shared, users + 1),
            Some((_, users)) => (Arc::new(file), users + 1),
            None => (Arc::new(file), 1),
        });
        Ok(())
    }

    pub(super) fn close(&self, ino: u64) {
        if let Some(node) = self.nodes.lock().get(ino) {
            node.open = node
                .open
                .take()
                .and_then(|(file, users)| (users > 1).then(|| (file, users - 1)));
        }
    }

    /// The open file of an inode.
    pub(super) fn file(&self, ino: u64) -> Result<(Arc<File>, Option<Arc<DeferredFile>>)> {
        self.pages.refuse_after_loss()?;
        let mut nodes = self.nodes.lock();
        let node = nodes.get(ino).ok_or(Errno::BADF)?;
        let (file, _) = node.open.as_ref().ok_or(Errno::BADF)?;
        Ok((Arc::clone(file), node.deferred.clone()))
    }

    /// Whether the sync before the mount has made this file durable. A recovering server syncs every file, and skipping
    /// the unchanged ones saves a disk flush for each.
    pub(super) fn is_durable(&self, ino: u64) -> bool {
        let is_unchanged = self.nodes.lock().is_unchanged(ino);
        let is_covered = |(file, _): (Arc<File>, _)| match (fs::fstat(&*file), fs::fstat(&self.root)) {
            (Ok(file), Ok(root)) => file.st_dev == root.st_dev && file.st_nlink == 1,
            _ => false,
        };
        is_unchanged && self.file(ino).is_ok_and(is_covered)
    }

    pub(super) fn set_len(&self, ino: u64, len: u64) -> Result<()> {
        self.open(ino, Purpose::Write)?;
        let changed = self.file(ino).and_then(|(file, deferred)| match deferred {
            Some(deferred) => deferred.set_len(&self.pages, &file, len),
            None => file.set_len(len),
        });
        self.close(ino);
        changed
    }

    /// Creates an entry that belongs to `caller`, and looks it up.
    pub(super) fn create(
        &self,
        caller: Caller,
        parent: u64,
        name: &[u8],
        new: &NewEntry<'_>,
    ) -> Result<(u64, Metadata)> {
        let path = self.child_path(parent, name)?;
        let entry = self.entry(&path)?;
        let (dir, stored_name) = (&entry.dir, &entry.name[..]);
        match *new {
            NewEntry::Node(kind, mode) => {
                as_caller(caller, || match kind {
                    FileType::Directory => fs::mkdirat(dir, stored_name, Mode::RWXU),
                    FileType::RegularFile | FileType::Fifo | FileType::Socket => {
                        fs::mknodat(dir, stored_name, kind, Mode::RUSR | Mode::WUSR, 0)
                    }
                    _ => Err(Errno::PERM),
                })?;
                entry.set_mode(mode)?;
            }
            NewEntry::Symlink(target) => as_caller(caller, || fs::symlinkat(target, dir, stored_name))?,
            NewEntry::Link(ino) => {
                let original = self.path(ino)?;
                self.refuse_deferred(&original, false)?;
                self.nodes.lock().mark_linked();
                let original = self.entry(&original)?;
                fs::linkat(
                    &original.dir,
                    &original.name[..],
                    dir,
                    stored_name,
                    AtFlags::empty(),
                )?;
            }
        }
        drop(entry);
        let (ino, metadata) = self.lookup(parent, name)?;
        self.nodes.lock().mark_changed(ino);
        Ok((ino, metadata))
    }

    pub(super) fn remove(&self, parent: u64, name: &[u8], flags: AtFlags) -> Result<()> {
        let path = self.child_path(parent, name)?;
        let entry = self.entry(&path)?;
        let deferred = self.nodes.lock().deferred(&path);
        match deferred {
            Some(deferred) => deferred.remove(&self.pages, &entry.dir, &entry.name)?,
            None => fs::unlinkat(&entry.dir, &entry.name[..], flags)?,
        }
        self.nodes.lock().remove(&path);
        Ok(())
    }

    pub(super) fn rename(
        &self,
        parent: u64,
        name: &[u8],
        new_parent: u64,
        new_name: &[u8],
        flags: u32,
    ) -> Result<()> {
        let flags = RenameFlags::from_bits_retain(flags);
        if !RenameFlags::NOREPLACE.contains(flags) {
            return Err(Errno::INVAL.into());
        }
        let from = self.child_path(parent, name)?;
        let to = self.child_path(new_parent, new_name)?;
        let (old, new) = (self.entry(&from)?, self.entry(&to)?);
        let is_dir = old.handle()?.metadata()?.is_dir();
        self.refuse_deferred(&from, is_dir)?;
        self.refuse_deferred(&to, false)?;
        fs::renameat_with(&old.dir, &old.name[..], &new.dir, &new.name[..], flags)?;
        self.nodes.lock().rename(&from, &to, is_dir);
        Ok(())
    }

    /// Refuses to give a deferred file another path, because its path identifies its page map. PostgreSQL neither
    /// renames nor links relation files.
    fn refuse_deferred(&self, path: &[u8], is_dir: bool) -> Result<()> {
        let nodes = self.nodes.lock();
        if nodes.deferred(path).is_some() || (is_dir && nodes.has_deferred_below(path)) {
            return Err(Errno::BUSY.into());
        }
        Ok(())
    }

    /// The names in a directory, with their types and their inode numbers below the mount.
    pub(super) fn list(&self, ino: u64) -> Result<Vec<(Vec<u8>, FileType, u64)>> {
        let path = self.path(ino)?;
        let dir = open_dir(&self.root, &path)?;
        let (_alias, mut names) = (self.has_alias.lock(), Vec::new());
        for entry in fs::Dir::read_from(&dir)? {
            let entry = entry?;
            let mut name = entry.file_name().to_bytes();
            let kind = match entry.file_type() {
                FileType::Unknown => {
                    FileType::from_raw_mode(fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode)
                }
                kind => kind,
            };
            match self
                .extras
                .as_ref()
                .map(|extras| (split(extras.alias.0), extras.alias.1))
            {
                Some(((parent, shown), stored)) if (parent, stored) == (&path[..], name) => name = shown,
                _ if self.is_hidden(&joined(&path, name)) => continue,
                _ => {}
            }
            names.push((name.to_vec(), kind, entry.ino()));
        }
        Ok(names)
    }
}

/// Runs `create` with the caller's effective IDs. If root created the entry and then changed its owner, a crash in
/// between would leave a file that the server cannot open.
fn as_caller(Caller { uid, gid }: Caller, create: impl FnOnce() -> rustix::io::Result<()>) -> Result<()> {
    if !geteuid().is_root() {
        return Ok(create()?);
    }
    let own_gid = getegid();
    let created = set_thread_res_gid(None, Gid::from_raw(gid), None)
        .and_then(|()| set_thread_res_uid(None, Uid::from_raw(uid), None))
        .and_then(|()| create());
    set_thread_res_uid(None, Uid::ROOT, None)?;
    set_thread_res_gid(None, own_gid, None)?;
    Ok(created?)
}

fn joined(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() {
        name.to_vec()
    } else {
        [dir, b"/", name].concat()
    }
}
