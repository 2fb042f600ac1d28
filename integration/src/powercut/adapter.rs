//! Translates FUSE requests into operations on the model. All durability rules are in the model.

use super::model::{Content, Inode, Model};
use fuser::{
    FileAttr, FileType, Filesystem, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, TimeOrNow,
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
/// The `renameat2` flag that fails if the new name exists. All other flags are rejected.
const RENAME_NOREPLACE: u32 = 1;
const FALLOC_KEEP_SIZE: i32 = 1;
const FALLOC_PUNCH_HOLE: i32 = 2;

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
        request: &Request<'_>,
        parent: u64,
        name: &OsStr,
        content: Content,
        mode: u32,
    ) -> Result<FileAttr> {
        let mut model = self.lock_if_powered()?;
        let ino = model.create(
            parent,
            name,
            content,
            mode & 0o7777,
            (request.uid(), request.gid()),
        )?;
        model.get_mut(ino)?.mtime_ns = now_ns();
        Ok(attr(ino, model.get(ino)?))
    }

    fn attr(&self, ino: u64) -> Result<FileAttr> {
        Ok(attr(ino, self.lock_if_powered()?.get(ino)?))
    }

    fn reply_empty(result: Result<()>, reply: ReplyEmpty) {
        match result {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn reply_entry(result: Result<FileAttr>, reply: ReplyEntry) {
        match result {
            Ok(attr) => reply.entry(&TTL, &attr, 0),
            Err(e) => reply.error(e.raw_os_error()),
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
        ino,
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
    fn lookup(&mut self, _: &Request<'_>, parent: u64, name: &OsStr, reply: ReplyEntry) {
        let found = self.lock_if_powered().and_then(|model| {
            let ino = model.lookup(parent, name)?;
            Ok(attr(ino, model.get(ino)?))
        });
        Self::reply_entry(found, reply);
    }

    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
        match self.attr(ino) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn setattr(
        &mut self,
        _: &Request<'_>,
        ino: u64,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<u64>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<u32>,
        reply: ReplyAttr,
    ) {
        let changed = self.lock_if_powered().and_then(|mut model| {
            if let Some(size) = size {
                model.set_len(ino, size as usize)?;
            }
            let inode = model.get_mut(ino)?;
            inode.mode = mode.unwrap_or(inode.mode);
            inode.uid = uid.unwrap_or(inode.uid);
            inode.gid = gid.unwrap_or(inode.gid);
            match mtime {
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
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn readlink(&mut self, _: &Request<'_>, ino: u64, reply: ReplyData) {
        let target = self
            .lock_if_powered()
            .and_then(|model| match &model.get(ino)?.content {
                Content::Link(target) => Ok(target.clone()),
                _ => Err(Errno::INVAL),
            });
        match target {
            Ok(target) => reply.data(target.as_bytes()),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn mkdir(
        &mut self,
        request: &Request<'_>,
        parent: u64,
        name: &OsStr,
        mode: u32,
        _: u32,
        reply: ReplyEntry,
    ) {
        Self::reply_entry(self.create_inode(request, parent, name, new_dir(), mode), reply);
    }

    fn mknod(
        &mut self,
        request: &Request<'_>,
        parent: u64,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: u32,
        reply: ReplyEntry,
    ) {
        Self::reply_entry(self.create_inode(request, parent, name, new_file(), mode), reply);
    }

    fn symlink(
        &mut self,
        request: &Request<'_>,
        parent: u64,
        name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let content = Content::Link(target.as_os_str().to_os_string());
        Self::reply_entry(self.create_inode(request, parent, name, content, 0o777), reply);
    }

    fn link(&mut self, _: &Request<'_>, ino: u64, parent: u64, name: &OsStr, reply: ReplyEntry) {
        let linked = self.lock_if_powered().and_then(|mut model| {
            model.link(ino, parent, name)?;
            Ok(attr(ino, model.get(ino)?))
        });
        Self::reply_entry(linked, reply);
    }

    fn create(
        &mut self,
        request: &Request<'_>,
        parent: u64,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: i32,
        reply: ReplyCreate,
    ) {
        match self.create_inode(request, parent, name, new_file(), mode) {
            Ok(attr) => reply.created(&TTL, &attr, 0, 0, 0),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn unlink(&mut self, _: &Request<'_>, parent: u64, name: &OsStr, reply: ReplyEmpty) {
        Self::reply_empty(
            self.lock_if_powered()
                .and_then(|mut model| model.remove(parent, name, false)),
            reply,
        );
    }

    fn rmdir(&mut self, _: &Request<'_>, parent: u64, name: &OsStr, reply: ReplyEmpty) {
        Self::reply_empty(
            self.lock_if_powered()
                .and_then(|mut model| model.remove(parent, name, true)),
            reply,
        );
    }

    fn rename(
        &mut self,
        _: &Request<'_>,
        parent: u64,
        name: &OsStr,
        new_parent: u64,
        new_name: &OsStr,
        flags: u32,
        reply: ReplyEmpty,
    ) {
        if flags & !RENAME_NOREPLACE != 0 {
            return reply.error(Errno::INVAL.raw_os_error());
        }
        let renamed = self.lock_if_powered().and_then(|mut model| {
            model.rename(
                (parent, name),
                (new_parent, new_name),
                flags & RENAME_NOREPLACE != 0,
            )
        });
        Self::reply_empty(renamed, reply);
    }

    fn open(&mut self, _: &Request<'_>, _: u64, _: i32, reply: ReplyOpen) {
        match self.lock_if_powered() {
            Ok(_) => reply.opened(0, 0),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        ino: u64,
        _: u64,
        offset: i64,
        size: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        let read = self.lock_if_powered().and_then(|model| {
            model
                .read(ino, offset as usize, size as usize)
                .map(<[u8]>::to_vec)
        });
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn write(
        &mut self,
        _: &Request<'_>,
        ino: u64,
        _: u64,
        offset: i64,
        data: &[u8],
        _: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyWrite,
    ) {
        let written = self.lock_if_powered().and_then(|mut model| {
            model.write(ino, offset as usize, data)?;
            model.get_mut(ino)?.mtime_ns = now_ns();
            Ok(())
        });
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn flush(&mut self, _: &Request<'_>, _: u64, _: u64, _: u64, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&mut self, _: &Request<'_>, ino: u64, _: u64, _: bool, reply: ReplyEmpty) {
        Self::reply_empty(self.sync(ino), reply);
    }

    fn fsyncdir(&mut self, _: &Request<'_>, ino: u64, _: u64, _: bool, reply: ReplyEmpty) {
        Self::reply_empty(self.sync(ino), reply);
    }

    fn readdir(&mut self, _: &Request<'_>, ino: u64, _: u64, offset: i64, mut reply: ReplyDirectory) {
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
                    if reply.add(child, index as i64 + 1, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(e) => reply.error(e.raw_os_error()),
        }
    }

    fn statfs(&mut self, _: &Request<'_>, _: u64, reply: ReplyStatfs) {
        // Total, free and available blocks; total and free inodes; block size; name length; fragment size.
        reply.statfs(BLOCKS, BLOCKS, BLOCKS, 1 << 20, 1 << 20, BLOCK, 255, BLOCK);
    }

    fn fallocate(
        &mut self,
        _: &Request<'_>,
        ino: u64,
        _: u64,
        offset: i64,
        length: i64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let (offset, length) = (offset as usize, length as usize);
        let result = self.lock_if_powered().and_then(|mut model| {
            let current_len = model.read(ino, 0, usize::MAX / 2)?.len();
            if mode & FALLOC_PUNCH_HOLE != 0 {
                let end = (offset + length).min(current_len);
                // A hole beyond the end must not extend the file.
                let offset = offset.min(end);
                let zeros = vec![0; end - offset];
                model.write(ino, offset, &zeros)
            } else if mode & FALLOC_KEEP_SIZE == 0 && offset + length > current_len {
                model.set_len(ino, offset + length)
            } else {
                Ok(())
            }
        });
        Self::reply_empty(result, reply);
    }
}
