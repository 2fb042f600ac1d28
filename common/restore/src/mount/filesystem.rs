//! Answers the FUSE requests of a read-only mount. Requests that may need the network run on other threads.

use super::{
    inodes::Target,
    view::{LIST_LIFETIME, OpenFile, View},
};
use crate::{RestoreError, Result};
use fuser::{
    Errno, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLseek,
    ReplyOpen, ReplyXattr, Request, Whence,
};
use holdfast_repo::EntryKind;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    ffi::OsStr,
    io,
    ops::ControlFlow,
    os::unix::ffi::OsStrExt as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// How long the kernel may cache the entries of a snapshot, which never change.
const ENTRY_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Number of entries that precede those of a directory: `.` and `..`.
const DOT_ENTRIES: u64 = 2;

pub(super) struct SnapshotFs {
    view: Arc<View>,
    enforces_acls: bool,
    files: Arc<Mutex<HashMap<u64, Arc<OpenFile>>>>,
    last_handle: AtomicU64,
}

impl SnapshotFs {
    pub(super) fn new(view: Arc<View>, enforces_acls: bool) -> Self {
        Self {
            view,
            enforces_acls,
            files: Arc::default(),
            last_handle: AtomicU64::new(0),
        }
    }

    fn spawn(&self, work: impl FnOnce(&View) + Send + 'static) {
        let view = Arc::clone(&self.view);
        self.view.cache.spawn(move || work(&view));
    }

    /// The list of snapshots changes, so the kernel may cache it only briefly.
    fn lifetime(&self, ino: u64) -> Duration {
        match self.view.inodes.get(ino) {
            Some(Target::Entry(..)) => ENTRY_LIFETIME,
            _ => LIST_LIFETIME,
        }
    }

    fn file(&self, handle: u64) -> Option<Arc<OpenFile>> {
        self.files.lock().get(&handle).cloned()
    }
}

/// Logs an error, because the caller learns only its number.
fn errno_of(error: &RestoreError) -> Errno {
    tracing::warn!(%error, "cannot read from the snapshot");
    Errno::EIO
}

/// Replies with an attribute's value, or with its length if the caller has passed no buffer.
fn reply_xattr(value: Result<Option<Vec<u8>>>, buffer_len: u32, reply: ReplyXattr) {
    match value {
        Ok(Some(value)) if buffer_len == 0 => reply.size(value.len() as u32),
        Ok(Some(value)) if value.len() <= buffer_len as usize => reply.data(&value),
        Ok(Some(_)) => reply.error(Errno::ERANGE),
        Ok(None) => reply.error(Errno::ENODATA),
        Err(error) => reply.error(errno_of(&error)),
    }
}

impl Filesystem for SnapshotFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        // Without ACLs, the group of a file would get the rights of its ACL's mask.
        if self.enforces_acls && config.add_capabilities(InitFlags::FUSE_POSIX_ACL).is_err() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (name, lifetime) = (name.as_bytes().to_vec(), self.lifetime(parent));
        self.spawn(move |view| match view.lookup(parent, &name) {
            Ok(Some(attributes)) => reply.entry(&lifetime, &attributes, Generation(0)),
            Ok(None) => reply.error(Errno::ENOENT),
            Err(error) => reply.error(errno_of(&error.at(&name))),
        });
    }

    fn forget(&self, _: &Request, INodeNo(ino): INodeNo, lookups: u64) {
        self.view.inodes.forget(ino, lookups);
    }

    fn getattr(&self, _: &Request, INodeNo(ino): INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let lifetime = self.lifetime(ino);
        self.spawn(move |view| match view.attributes(ino) {
            Ok(attributes) => reply.attr(&lifetime, &attributes),
            Err(error) => reply.error(errno_of(&error)),
        });
    }

    fn readlink(&self, _: &Request, INodeNo(ino): INodeNo, reply: ReplyData) {
        self.spawn(move |view| match view.entry(ino).map(|entry| entry.kind) {
            Ok(EntryKind::Symlink { target }) => reply.data(&target),
            Ok(_) => reply.error(Errno::EINVAL),
            Err(error) => reply.error(errno_of(&error)),
        });
    }

    fn open(&self, _: &Request, INodeNo(ino): INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let handle = self.last_handle.fetch_add(1, Relaxed) + 1;
        let files = Arc::clone(&self.files);
        self.spawn(move |view| match view.open(ino) {
            Ok(file) => {
                files.lock().insert(handle, Arc::new(file));
                reply.opened(FileHandle(handle), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(error) => reply.error(errno_of(&error)),
        });
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        FileHandle(handle): FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(open) = self.file(handle) else {
            return reply.error(Errno::EBADF);
        };
        let range = offset..offset + u64::from(size);
        if let Some(data) = open.mounted.reader.read_cached(&open.file, range.clone()) {
            return reply.data(&data);
        }
        self.spawn(move |_| match open.mounted.reader.read(&open.file, range) {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(errno_of(&error.at(&open.name))),
        });
    }

    fn lseek(
        &self,
        _: &Request,
        _: INodeNo,
        FileHandle(handle): FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let Some(open) = self.file(handle) else {
            return reply.error(Errno::EBADF);
        };
        self.spawn(move |_| match open.seek(offset, whence == Whence::Hole) {
            Ok(Some(found)) => reply.offset(found),
            Ok(None) => reply.error(Errno::ENXIO),
            Err(error) => reply.error(errno_of(&error.at(&open.name))),
        });
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        FileHandle(handle): FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.files.lock().remove(&handle);
        reply.ok();
    }

    fn readdir(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        mut offset: u64,
        mut reply: ReplyDirectory,
    ) {
        self.spawn(move |view| {
            // These two always fit into an empty reply.
            for name in [".", ".."].into_iter().skip(offset as usize) {
                offset += 1;
                let _ = reply.add(INodeNo(ino), offset, FileType::Directory, name);
            }
            let skip = offset.saturating_sub(DOT_ENTRIES);
            let listed = view.list(ino, skip, |child, kind, name| {
                offset = offset.saturating_add(1);
                if reply.add(INodeNo(child), offset, kind, OsStr::from_bytes(name)) {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            match listed {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno_of(&error)),
            }
        });
    }

    fn getxattr(&self, _: &Request, INodeNo(ino): INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let name = name.as_bytes().to_vec();
        self.spawn(move |view| {
            let attributes = view.entry(ino).map(|entry| entry.attributes);
            let value = attributes.map(|all| Some(all?.xattrs.get(&name)?.to_vec()));
            reply_xattr(value, size, reply);
        });
    }

    fn listxattr(&self, _: &Request, INodeNo(ino): INodeNo, size: u32, reply: ReplyXattr) {
        self.spawn(move |view| {
            let names = view.entry(ino).map(|entry| {
                let xattrs = entry.attributes.iter().flat_map(|all| all.xattrs.iter());
                Some(xattrs.flat_map(|(name, _)| [name, b"\0"].concat()).collect())
            });
            reply_xattr(names, size, reply);
        });
    }
}
