//! Translates FUSE requests into operations on the model. All durability rules are in the model.

use super::model::{Content, Inode, Model};
use fuser::{
    FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, TimeOrNow, WriteFlags,
};
use rustix::io::Errno;
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// How long the kernel may cache attributes. All changes go through the kernel, so they cannot become stale.
const TTL: Duration = Duration::from_secs(1);
const BLOCK: u32 = 4096;
/// Number of blocks that `statfs` reports: enough to satisfy any free-space reserve.
const BLOCKS: u64 = 1 << 24;

#[derive(Debug)]
pub(super) struct Adapter {
    model: Arc<Mutex<Model>>,
}

type Result<T> = std::result::Result<T, Errno>;

impl Adapter {
    pub(super) fn new(model: Arc<Mutex<Model>>) -> Self {
        Self { model }
    }

    /// Locks the model. Fails with `EIO` if the power is cut.
    fn lock_if_powered(&self) -> Result<MutexGuard<'_, Model>> {
        let model = self.model.lock().map_err(|_| Errno::IO)?;
        model.ensure_powered()?;
        Ok(model)
    }

    fn create_inode(
        &self,
        owner: Owner,
        parent: u64,
        name: &OsStr,
        content: Content,
        mode: Mode,
    ) -> Result<FileAttr> {
        let mut model = self.lock_if_powered()?;
        let ino = model.create(parent, name, content, mode.bits().into(), (owner.uid, owner.gid))?;
        model.get_mut(ino)?.mtime_ns = now_ns();
        Ok(attr(ino, model.get(ino)?))
    }

    fn attr(&self, ino: u64) -> Result<FileAttr> {
        Ok(attr(ino, self.lock_if_powered()?.get(ino)?))
    }

    fn reply_empty(result: Result<()>, reply: ReplyEmpty) {
        match result {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn reply_entry(result: Result<FileAttr>, reply: ReplyEntry) {
        match result {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn sync(&self, ino: u64) -> Result<()> {
        self.model.lock().map_err(|_| Errno::IO)?.sync(ino)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "file times come from the system clock, as in the kernel"
)]
fn now_ns() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_nanos() as u64)
}

fn errno(error: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(error.raw_os_error())
}

fn new_file() -> Content {
    Content::File {
        now: Vec::new(),
        durable: Vec::new(),
        unsynced: Vec::new(),
    }
}

fn new_dir() -> Content {
    Content::Dir {
        now: BTreeMap::new(),
        durable: BTreeMap::new(),
    }
}

fn kind_of(inode: &Inode) -> FileType {
    match &inode.content {
        Content::File { .. } => FileType::RegularFile,
        Content::Dir { .. } => FileType::Directory,
        Content::Link(_) => FileType::Symlink,
    }
}

fn attr(ino: u64, inode: &Inode) -> FileAttr {
    let size = match &inode.content {
        Content::File { now, .. } => now.len() as u64,
        Content::Dir { .. } => u64::from(BLOCK),
        Content::Link(target) => target.len() as u64,
    };
    let time = UNIX_EPOCH + Duration::from_nanos(inode.mtime_ns);
    FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: size.div_ceil(512),
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: kind_of(inode),
        perm: (inode.mode & 0o7777) as u16,
        nlink: inode.links,
        uid: inode.uid,
        gid: inode.gid,
        rdev: 0,
        blksize: BLOCK,
        flags: 0,
    }
}

impl Filesystem for Adapter {
    fn lookup(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.lock_if_powered().and_then(|model| {
            let ino = model.lookup(parent, name)?;
            Ok(attr(ino, model.get(ino)?))
        });
        Self::reply_entry(found, reply);
    }

    fn getattr(&self, _: &Request, INodeNo(ino): INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attr(ino) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(errno(e)),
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
        let changed = self.lock_if_powered().and_then(|mut model| {
            if let Some(size) = changes.size {
                model.set_len(ino, size as usize)?;
            }
            let inode = model.get_mut(ino)?;
            inode.mode = changes.mode.map_or(inode.mode, |mode| mode.bits().into());
            inode.uid = changes.uid.unwrap_or(inode.uid);
            inode.gid = changes.gid.unwrap_or(inode.gid);
            match changes.mtime {
                Some(TimeOrNow::SpecificTime(time)) => {
                    inode.mtime_ns = time
                        .duration_since(UNIX_EPOCH)
                        .map_or(0, |time| time.as_nanos() as u64);
                }
                Some(TimeOrNow::Now) => inode.mtime_ns = now_ns(),
                None => {}
            }
            Ok(attr(ino, inode))
        });
        match changed {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn readlink(&self, _: &Request, INodeNo(ino): INodeNo, reply: ReplyData) {
        let target = self
            .lock_if_powered()
            .and_then(|model| match &model.get(ino)?.content {
                Content::Link(target) => Ok(target.clone()),
                _ => Err(Errno::INVAL),
            });
        match target {
            Ok(target) => reply.data(target.as_bytes()),
            Err(e) => reply.error(errno(e)),
        }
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
        Self::reply_entry(self.create_inode(owner, parent, name, new_dir(), mode), reply);
    }

    fn mknod(
        &self,
        _: &Request,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        _: FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        Self::reply_entry(self.create_inode(owner, parent, name, new_file(), mode), reply);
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
        let content = Content::Link(target.as_os_str().to_os_string());
        Self::reply_entry(
            self.create_inode(owner, parent, name, content, Mode::from_bits_truncate(0o777)),
            reply,
        );
    }

    fn link(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        INodeNo(parent): INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let linked = self.lock_if_powered().and_then(|mut model| {
            model.link(ino, parent, name)?;
            Ok(attr(ino, model.get(ino)?))
        });
        Self::reply_entry(linked, reply);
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
        match self.create_inode(owner, parent, name, new_file(), mode) {
            Ok(attr) => reply.created(&TTL, &attr, Generation(0), FileHandle(0), FopenFlags::empty()),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn unlink(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEmpty) {
        Self::reply_empty(
            self.lock_if_powered()
                .and_then(|mut model| model.remove(parent, name, false)),
            reply,
        );
    }

    fn rmdir(&self, _: &Request, INodeNo(parent): INodeNo, name: &OsStr, reply: ReplyEmpty) {
        Self::reply_empty(
            self.lock_if_powered()
                .and_then(|mut model| model.remove(parent, name, true)),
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
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(errno(Errno::INVAL));
        }
        let renamed = self.lock_if_powered().and_then(|mut model| {
            model.rename(
                (parent, name),
                (new_parent, new_name),
                flags.contains(RenameFlags::RENAME_NOREPLACE),
            )
        });
        Self::reply_empty(renamed, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.lock_if_powered() {
            Ok(_) => reply.opened(FileHandle(0), FopenFlags::empty()),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn read(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.lock_if_powered().and_then(|model| {
            model
                .read(ino, offset as usize, size as usize)
                .map(<[u8]>::to_vec)
        });
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn write(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self.lock_if_powered().and_then(|mut model| {
            model.write(ino, offset as usize, data)?;
            model.get_mut(ino)?.mtime_ns = now_ns();
            Ok(())
        });
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(e) => reply.error(errno(e)),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, INodeNo(ino): INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        Self::reply_empty(self.sync(ino), reply);
    }

    fn fsyncdir(&self, _: &Request, INodeNo(ino): INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        Self::reply_empty(self.sync(ino), reply);
    }

    fn readdir(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let listed = self.lock_if_powered().and_then(|model| {
            let mut all = vec![
                (ino, FileType::Directory, ".".into()),
                (ino, FileType::Directory, "..".into()),
            ];
            for (name, child) in model.entries(ino)? {
                all.push((child, kind_of(model.get(child)?), name));
            }
            Ok(all)
        });
        match listed {
            Ok(all) => {
                for (index, (child, kind, name)) in all.into_iter().enumerate().skip(offset as usize) {
                    // `add` returns true when the reply is full.
                    if reply.add(INodeNo(child), index as u64 + 1, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(e) => reply.error(errno(e)),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        // Total, free and available blocks; total and free inodes; block size; name length; fragment size.
        reply.statfs(BLOCKS, BLOCKS, BLOCKS, 1 << 20, 1 << 20, BLOCK, 255, BLOCK);
    }

    fn fallocate(
        &self,
        _: &Request,
        INodeNo(ino): INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (offset, length) = (offset as usize, length as usize);
        let result = self.lock_if_powered().and_then(|mut model| {
            let current_len = model.read(ino, 0, usize::MAX / 2)?.len();
            if mode.contains(FallocateFlags::FALLOC_FL_PUNCH_HOLE) {
                let end = (offset + length).min(current_len);
                // A hole beyond the end must not extend the file.
                let offset = offset.min(end);
                let zeros = vec![0; end - offset];
                model.write(ino, offset, &zeros)
            } else if !mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) && offset + length > current_len {
                model.set_len(ino, offset + length)
            } else {
                Ok(())
            }
        });
        Self::reply_empty(result, reply);
    }
}
