//! Answers the FUSE requests of an overlay. Requests that may wait for a disk or a fetch run on other threads, so that
//! they do not delay the WAL.

use super::{
    Arrival, Overlay,
    deferred_file::{read_up_to, try_read},
    operations::{Caller, NewEntry, Purpose},
    page_map::PAGE,
    replies::{LIFETIME, attributes, errno, file_type, node_type, reply_empty, reply_entry, reply_written},
};
use crate::fuse::{Access, Mount, ROOT_INODE};
use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr,
    WriteFlags,
};
use parking_lot::Mutex;
use rustix::fs::{self, AtFlags, FileType, OFlags};
use std::{
    collections::HashMap,
    ffi::OsStr,
    fs::Metadata,
    io::Result,
    os::{
        fd::AsFd as _,
        unix::{ffi::OsStrExt as _, fs::FileExt as _},
    },
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::runtime::Handle;

/// The inode of the status file. The other numbers are counted from 1.
const STATUS_INODE: u64 = 1 << 62;
/// Maximum number of reads that the kernel sends at once. During an outage, those of missing pages must not take all places.
const BACKGROUND_REQUESTS_MAX: u16 = 256;
/// Reads up to this length are answered on the receiving thread if possible, because a thread switch takes longer.
const SHORT_READ_MAX: usize = 32 * 1024;
/// Maximum length of a cached write. Each of the background requests may wait in memory with that much data.
const CACHED_WRITE_MAX: u32 = 128 * 1024;
/// The resolution of the times that the kernel caches. An `fsync` needs another request whenever they have changed.
const CACHED_TIME_STEP: Duration = Duration::from_millis(100);

/// The mode bits that let the owner read and write.
const OWNER_ACCESS: u32 = 0o600;

/// When a write to the mount returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// Once the file below the mount has been written.
    Immediate,
    /// Once the kernel has cached it, if possible. The kernel sends it at the latest when the file is synced or closed,
    /// and may split a page between two requests. No file may be modified below the mount, except by a fetch.
    Cached,
    /// Like `Cached`, except in directories with this name. There, a full disk fails only the writer.
    CachedExcept(&'static [u8]),
}

/// The name, the type and the inode of each entry of a directory.
type Listing = Vec<(Vec<u8>, FileType, u64)>;

struct OverlayFs {
    overlay: Arc<Overlay>,
    runtime: Handle,
    writes: Writes,
    /// The entries of each open directory, and the content of each open status file.
    listings: Mutex<HashMap<u64, Listing>>,
    statuses: Mutex<HashMap<u64, Vec<u8>>>,
    last_handle: AtomicU64,
}

impl Overlay {
    /// Mounts the overlay over its directory, whose resolved path is `path`. Must be called within a tokio runtime.
    pub fn mount(self: &Arc<Self>, path: &Path, is_disposable: bool, writes: Writes) -> crate::Result<Mount> {
        // `is_durable` relies on this. A disposable directory is never used after a crash.
        if !is_disposable {
            fs::syncfs(&self.root).map_err(|errno| crate::error::io_error("sync", path)(errno.into()))?;
        }
        let filesystem = OverlayFs {
            overlay: Arc::clone(self),
            runtime: Handle::current(),
            writes,
            listings: Mutex::default(),
            statuses: Mutex::default(),
            last_handle: AtomicU64::new(0),
        };
        // Root mounts for the directory's owner. Any other user is the owner.
        let access = Access {
            is_read_only: false,
            is_shared: rustix::process::geteuid().is_root(),
        };
        Mount::new(filesystem, self.root.as_fd(), path, access)
    }
}

impl OverlayFs {
    fn spawn(&self, work: impl FnOnce(&Overlay) + Send + 'static) {
        let overlay = Arc::clone(&self.overlay);
        self.runtime.spawn_blocking(move || work(&overlay));
    }

    fn new_handle(&self) -> u64 {
        self.last_handle.fetch_add(1, Relaxed) + 1
    }

    /// All handles of a file must get the same flags, because old kernels do not keep the two kinds coherent.
    fn open_flags(&self, ino: u64) -> FopenFlags {
        if let Writes::CachedExcept(dir) = self.writes
            && let Ok(path) = self.overlay.path(ino)
            && path.split(|byte| *byte == b'/').any(|name| name == dir)
        {
            FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::FOPEN_KEEP_CACHE
        }
    }

    fn create_entry(
        &self,
        owner: Owner,
        parent: u64,
        name: &OsStr,
        new: &NewEntry<'_>,
    ) -> Result<(u64, Metadata)> {
        let caller = Caller {
            uid: owner.uid,
            gid: owner.gid,
        };
        self.overlay.create(caller, parent, name.as_bytes(), new)
    }

    /// The attributes of an inode. The status file belongs to this process's user, and only that user may read it.
    fn attributes(&self, ino: u64) -> Result<FileAttr> {
        if ino != STATUS_INODE {
            return Ok(attributes(ino, &self.overlay.metadata(ino)?));
        }
        Ok(FileAttr {
            kind: fuser::FileType::RegularFile,
            perm: 0o400,
            size: 0,
            nlink: 1,
            uid: rustix::process::geteuid().as_raw(),
            ..attributes(ino, &self.overlay.metadata(ROOT_INODE)?)
        })
    }
}

impl Filesystem for OverlayFs {
    fn init(&mut self, _: &Request, config: &mut fuser::KernelConfig) -> Result<()> {
        let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
        // The kernel would fetch the rest of a larger memory page before each write to it.
        let fits_page = u64::try_from(rustix::param::page_size()).is_ok_and(|size| size <= PAGE);
        if self.writes != Writes::Immediate
            && fits_page
            && config.add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE).is_ok()
        {
            let _ = config.set_max_write(CACHED_WRITE_MAX);
            let _ = config.set_time_granularity(CACHED_TIME_STEP);
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEntry) {
        if self.overlay.arrival(parent, name.as_bytes()) != Arrival::NotExpected {
            let name = name.as_bytes().to_vec();
            return self.spawn(move |overlay| reply_entry(overlay.wait_for(parent, &name), reply));
        }
        let status_name = self.overlay.extras.as_ref().map(|extras| extras.status_name);
        if parent != ROOT_INODE || status_name != Some(name.as_bytes()) {
            return reply_entry(self.overlay.lookup(parent, name.as_bytes()), reply);
        }
        match self.attributes(STATUS_INODE) {
            Ok(attributes) => reply.entry(&Duration::ZERO, &attributes, Generation(0)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn forget(&self, _: &Request, INodeNo(ino): INodeNo, lookups: u64) {
        self.overlay.nodes.lock().forget(ino, lookups);
    }

    fn getattr(&self, _: &Request, INodeNo(ino): INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(ino) {
            Ok(attributes) => reply.attr(&LIFETIME, &attributes),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.overlay.nodes.lock().mark_changed(ino);
        self.spawn(move |overlay| match overlay.set_attributes(ino, changes) {
            Ok(metadata) => reply.attr(&LIFETIME, &attributes(ino, &metadata)),
            Err(error) => reply.error(errno(&error)),
        });
    }

    fn readlink(&self, _: &Request, INodeNo(ino): INodeNo, reply: ReplyData) {
        let entry = self.overlay.path(ino).and_then(|path| self.overlay.entry(&path));
        match entry.and_then(|entry| Ok(fs::readlinkat(&entry.dir, &entry.name[..], Vec::new())?)) {
            Ok(target) => reply.data(target.as_bytes()),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        kind: fuser::FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewEntry::Node(node_type(kind), mode.bits().into());
        reply_entry(self.create_entry(owner, parent, name, &new), reply);
    }

    fn mkdir(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewEntry::Node(FileType::Directory, mode.bits().into());
        reply_entry(self.create_entry(owner, parent, name, &new), reply);
    }

    fn symlink(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewEntry::Symlink(target.as_os_str().as_bytes());
        reply_entry(self.create_entry(owner, parent, name, &new), reply);
    }

    fn link(
        &self,
        request: &Request,
        INodeNo(ino): INodeNo,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        // The IDs are absent only on a mount with an ID mapping.
        let (Some(uid), Some(gid)) = (request.uid(), request.gid()) else {
            return reply.error(Errno::EPERM);
        };
        let linked = self
            .overlay
            .create(Caller { uid, gid }, parent, name.as_bytes(), &NewEntry::Link(ino));
        reply_entry(linked, reply);
    }

    fn create(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        // The creator may write even a read-only file, so that mode is set only after the file has been opened.
        let mode: u32 = mode.bits().into();
        let new = NewEntry::Node(FileType::RegularFile, mode | OWNER_ACCESS);
        let opened = self
            .create_entry(owner, parent, name, &new)
            .and_then(|(ino, metadata)| {
                self.overlay.open(ino, Purpose::Write)?;
                if mode & OWNER_ACCESS == OWNER_ACCESS {
                    return Ok(attributes(ino, &metadata));
                }
                self.overlay.entry(&self.overlay.path(ino)?)?.set_mode(mode)?;
                self.attributes(ino)
            });
        match opened {
            Ok(attributes) => reply.created(
                &LIFETIME,
                &attributes,
                Generation(0),
                FileHandle(0),
                self.open_flags(attributes.ino.0),
            ),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn unlink(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.spawn(move |overlay| reply_empty(overlay.remove(parent, &name, AtFlags::empty()), reply));
    }

    fn rmdir(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(
            self.overlay.remove(parent, name.as_bytes(), AtFlags::REMOVEDIR),
            reply,
        );
    }

    fn rename(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        INodeNo(new_parent): INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (name, new_name) = (name.as_bytes(), new_name.as_bytes());
        reply_empty(
            self.overlay
                .rename(parent, name, new_parent, new_name, flags.bits()),
            reply,
        );
    }

    fn open(&self, _: &Request, INodeNo(ino): INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        if let (STATUS_INODE, Some(extras)) = (ino, &self.overlay.extras) {
            let (status, handle) = ((extras.status)(), self.new_handle());
            self.statuses.lock().insert(handle, status);
            return reply.opened(FileHandle(handle), FopenFlags::FOPEN_DIRECT_IO);
        }
        let purpose = match flags.acc_mode() {
            fuser::OpenAccMode::O_RDONLY => Purpose::Read,
            _ => Purpose::Write,
        };
        match self.overlay.open(ino, purpose) {
            Ok(()) => reply.opened(FileHandle(0), self.open_flags(ino)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn read(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        FileHandle(handle): FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let len = size as usize;
        if let Some(status) = self.statuses.lock().get(&handle) {
            let rest = status.get(offset as usize..).unwrap_or_default();
            return reply.data(&rest[..rest.len().min(len)]);
        }
        self.overlay.pages.requests.fetch_add(1, Relaxed);
        let (file, deferred) = match self.overlay.file(ino) {
            Ok(open) => open,
            Err(error) => return reply.error(errno(&error)),
        };
        if len <= SHORT_READ_MAX
            && let Some(data) = try_read(&file, deferred.as_deref(), offset, len)
        {
            return reply.data(&data);
        }
        self.spawn(move |overlay| {
            let data = match &deferred {
                Some(deferred) => deferred.read(&overlay.pages, &file, offset, len),
                None => read_up_to(&file, offset, len),
            };
            match data {
                Ok(data) => reply.data(&data),
                Err(error) => reply.error(errno(&error)),
            }
            if let Some(deferred) = deferred {
                deferred.keep(&overlay.pages, &file, offset..offset + len as u64);
            }
        });
    }

    // For a file that was opened with `O_SYNC` or `O_DSYNC`, the kernel follows each write with an `fsync`.
    fn write(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.overlay.pages.requests.fetch_add(1, Relaxed);
        self.overlay.nodes.lock().mark_changed(ino);
        let len = data.len();
        let answer = move |overlay: &Overlay, written: Result<()>| {
            // The writer of cached data has already continued, and the kernel does not send it again.
            if let Err(error) = &written
                && flags.contains(WriteFlags::FUSE_WRITE_CACHE)
            {
                overlay.pages.record_loss(error);
            }
            reply_written(written, len, reply);
        };
        let overlay: &Overlay = &self.overlay;
        match overlay.file(ino) {
            Ok((file, None)) => answer(overlay, file.write_all_at(data, offset)),
            Ok((file, Some(deferred))) => {
                if let Some(written) = deferred.try_write(&file, offset, data) {
                    return answer(overlay, written);
                }
                let data = data.to_vec();
                self.spawn(move |overlay| {
                    answer(overlay, deferred.write(&overlay.pages, &file, offset, &data))
                });
            }
            Err(error) => answer(overlay, Err(error)),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        // The other modes change the content.
        if !mode.is_empty() {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.overlay.nodes.lock().mark_changed(ino);
        self.spawn(move |overlay| {
            let allocated = overlay
                .file(ino)
                .and_then(|(file, _)| Ok(fs::fallocate(&*file, fs::FallocateFlags::empty(), offset, len)?));
            reply_empty(allocated, reply);
        });
    }

    fn fsync(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        is_data_only: bool,
        reply: ReplyEmpty,
    ) {
        if self.overlay.is_durable(ino) {
            return reply.ok();
        }
        self.spawn(move |overlay| {
            let synced = overlay.file(ino).and_then(|(file, deferred)| match deferred {
                Some(deferred) => deferred.sync(&overlay.pages, &file),
                None if is_data_only => file.sync_data(),
                None => file.sync_all(),
            });
            reply_empty(synced, reply);
        });
    }

    fn release(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        FileHandle(handle): FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        if self.statuses.lock().remove(&handle).is_none() {
            self.overlay.close(ino);
        }
        reply.ok();
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(self.new_handle()), FopenFlags::empty());
    }

    fn readdir(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        FileHandle(handle): FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        if offset == 0 {
            match self.overlay.list(ino) {
                Ok(listing) => drop(self.listings.lock().insert(handle, listing)),
                Err(error) => return reply.error(errno(&error)),
            }
        }
        let listings = self.listings.lock();
        let listing = listings.get(&handle).into_iter().flatten();
        for (index, (name, kind, ino)) in listing.enumerate().skip(offset as usize) {
            if reply.add(
                INodeNo(*ino),
                index as u64 + 1,
                file_type(*kind),
                OsStr::from_bytes(name),
            ) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        FileHandle(handle): FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.lock().remove(&handle);
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, INodeNo(ino): INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.spawn(move |overlay| {
            let dir = overlay
                .path(ino)
                .and_then(|path| overlay.entry(&path)?.open(OFlags::DIRECTORY));
            reply_empty(dir.and_then(|dir| dir.sync_all()), reply);
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match fs::fstatvfs(&self.overlay.root) {
            Ok(stats) => reply.statfs(
                stats.f_blocks,
                stats.f_bfree,
                stats.f_bavail,
                stats.f_files,
                stats.f_ffree,
                stats.f_bsize as u32,
                stats.f_namemax as u32,
                stats.f_frsize as u32,
            ),
            Err(error) => reply.error(errno(&error.into())),
        }
    }
}
