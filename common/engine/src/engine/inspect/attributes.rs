//! Reads the file metadata that `stat` does not return, namely extended attributes and inode flags, and identifies hard
//! links.
//!
//! The metadata is read only for new or changed files, because any change to it updates the inode's ctime.

use crate::{engine::shared::Shared, selection::ROOTS_MAX};
use holdfast_core::limits::{XATTR_VALUE_MAX, XATTRS_MAX};
use holdfast_repo::{
    Attributes, Entry, HardLink, Timestamp, Xattrs,
    acl::{self, AclPrincipal},
};
use rustix::{
    fs::{FileType, IFlags, Stat},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    os::fd::{AsRawFd as _, BorrowedFd},
};

/// The inode flags that are backed up, which control how a file is treated. The others describe how the file system
/// stores it.
const SAVED_FLAGS: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::NODUMP)
    .union(IFlags::SYNC)
    .union(IFlags::DIRSYNC)
    .union(IFlags::NOATIME)
    .union(IFlags::NOCOW)
    .union(IFlags::COMPRESSED);

/// Maximum total size of the attribute names that Linux lists for one file (`XATTR_LIST_MAX`).
const XATTR_LIST_MAX: usize = 64 * 1024;
/// Size of the stack buffer for a name list or a value. Nearly all fit, which avoids allocating a large buffer.
const SMALL_BUFFER_LEN: usize = 1024;
/// A file descriptor from which attributes are read.
#[derive(Clone, Copy)]
pub(crate) enum Handle<'f> {
    /// A file or directory that is open for reading.
    Open(BorrowedFd<'f>),
    /// An `O_PATH` descriptor, for symbolic links and for files whose opening has side effects.
    PathOnly(BorrowedFd<'f>),
}

/// The attributes that were read from a file, and the problems that occurred.
#[derive(Default)]
pub(crate) struct FileAttributes {
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    flags: u32,
    first_problem: Option<String>,
    problem_count: usize,
}

impl FileAttributes {
    /// Reads the attributes of a file. `is_tree_root` is set for the root entry of a tree.
    pub fn read(shared: &Shared, handle: Handle<'_>, is_tree_root: bool) -> Self {
        let mut attributes_read = Self::default();
        if is_tree_root {
            attributes_read.read_xattrs(handle, &mut shared.root_xattr_budget.0.lock());
        } else {
            attributes_read.read_xattrs(handle, &mut shared.large_xattrs.entry_budget());
        }
        if let Handle::Open(file) = handle {
            // Most file systems have no flags, and they report that with different errors.
            let flags = rustix::fs::ioctl_getflags(file).unwrap_or(IFlags::empty());
            attributes_read.flags = flags.intersection(SAVED_FLAGS).bits();
        }
        attributes_read
    }

    /// Reads the extended attributes that fit in `budget`, and subtracts their size from it.
    fn read_xattrs(&mut self, handle: Handle<'_>, budget: &mut usize) {
        let proc_path = match handle {
            Handle::Open(_) => String::new(),
            // The path in /proc resolves to exactly the descriptor's file, even if that is a symbolic link.
            Handle::PathOnly(fd) => format!("/proc/self/fd/{}", fd.as_raw_fd()),
        };
        let list = |buffer: &mut [u8]| match handle {
            Handle::Open(file) => rustix::fs::flistxattr(file, buffer),
            Handle::PathOnly(_) => rustix::fs::listxattr(&proc_path, buffer),
        };
        let names = match read_with_buffer(XATTR_LIST_MAX, list) {
            Ok(names) => names,
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => return,
            Err(error) => {
                return self.add_problem(format!("its extended attributes cannot be listed: {error}"));
            }
        };
        for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let get = |buffer: &mut [u8]| match handle {
                Handle::Open(file) => rustix::fs::fgetxattr(file, name, buffer),
                Handle::PathOnly(_) => rustix::fs::getxattr(&proc_path, name, buffer),
            };
            match read_with_buffer(XATTR_VALUE_MAX, get) {
                Ok(value) => {
                    let len = Attributes::xattr_len(name, &value);
                    if len > *budget || self.xattrs.len() >= XATTRS_MAX {
                        let name = name.escape_ascii();
                        self.add_problem(format!("its extended attribute {name} exceeds the size limit"));
                        continue;
                    }
                    *budget -= len;
                    self.xattrs.insert(name.to_vec(), value);
                }
                // The attribute was removed after it was listed, or is reserved for another user.
                Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
                Err(error) => {
                    let name = name.escape_ascii();
                    self.add_problem(format!("its extended attribute {name} cannot be read: {error}"));
                }
            }
        }
    }

    fn add_problem(&mut self, problem: String) {
        self.problem_count += 1;
        self.first_problem.get_or_insert(problem);
    }

    /// Adds the attributes to the entry. Also returns a description of the problems, if there were any.
    pub fn into_entry(self, shared: &Shared, entry: Entry, stat: &Stat) -> (Entry, Option<String>) {
        let attributes = Attributes {
            xattrs: self.xattrs.into_iter().collect(),
            hard_link: hard_link(shared, stat),
            flags: self.flags,
            ..Attributes::default()
        };
        record_acl_owners(shared, &attributes.xattrs);
        let problem = self.first_problem.map(|first| match self.problem_count {
            1 => first,
            count => format!("{first} (and {} more)", count - 1),
        });
        let entry = Entry {
            // Clear the ctime, so that the next run reads the attributes again instead of treating the entry as
            // unchanged.
            ctime: if problem.is_some() {
                Timestamp::default()
            } else {
                entry.ctime
            },
            attributes: attributes.boxed(),
            ..entry
        };
        shared.large_xattrs.add(&entry);
        (entry, problem)
    }
}

/// Completes the entry of an unchanged file with the attributes that the parent snapshot recorded.
pub(crate) fn reuse_attributes(
    shared: &Shared,
    recorded: Option<&Attributes>,
    entry: Entry,
    stat: &Stat,
) -> Entry {
    let hard_link = hard_link(shared, stat);
    if hard_link.is_none() && recorded.is_none() {
        return entry;
    }
    let recorded = recorded.cloned().unwrap_or_default();
    record_acl_owners(shared, &recorded.xattrs);
    let entry = Entry {
        attributes: Attributes {
            hard_link,
            // Each run sets these itself.
            left_out: None,
            excludes: None,
            ..recorded
        }
        .boxed(),
        ..entry
    };
    shared.large_xattrs.add(&entry);
    entry
}

/// Records the users and groups in access control lists. Like owners, they are mapped by name on other hosts.
fn record_acl_owners(shared: &Shared, xattrs: &Xattrs) {
    if xattrs.is_empty() {
        return;
    }
    for (_, acl_bytes) in xattrs.iter().filter(|(name, _)| name.starts_with(acl::PREFIX)) {
        let mut owners = shared.owners.lock();
        for owner in acl::names(acl_bytes) {
            match owner {
                AclPrincipal::User(id) => owners.uids.insert(id),
                AclPrincipal::Group(id) => owners.gids.insert(id),
            };
        }
    }
}

/// Reads all extended attributes of an ancestor directory of a backup root. The ancestor is not itself part of the
/// snapshot. Returns `None` if any attribute cannot be read, because the permission bits have a different meaning
/// without the access control list.
pub(crate) fn ancestor_xattrs(dir: BorrowedFd<'_>, budget: &mut usize) -> Option<Xattrs> {
    let mut attributes_read = FileAttributes::default();
    attributes_read.read_xattrs(Handle::PathOnly(dir), budget);
    attributes_read
        .first_problem
        .is_none()
        .then(|| attributes_read.xattrs.into_iter().collect())
}

/// Returns the hard link information of a non-directory that has several links.
#[allow(clippy::useless_conversion, reason = "`st_nlink` has 32 bits on aarch64")]
pub(crate) fn hard_link(shared: &Shared, stat: &Stat) -> Option<HardLink> {
    let is_linked = stat.st_nlink > 1 && !FileType::from_raw_mode(stat.st_mode).is_dir();
    is_linked.then(|| HardLink {
        device: device_number(shared, stat.st_dev),
        names: u64::from(stat.st_nlink),
    })
}

/// Returns a device number that is stable across runs for the file systems of the backup roots. The kernel may renumber
/// devices at every boot, which would change every node that contains a hard link.
///
/// A root's file system gets the index of that root. Other devices are offset by `ROOTS_MAX`, so that they cannot
/// collide with an index.
fn device_number(shared: &Shared, device: u64) -> u64 {
    let roots = &shared.settings.selection.roots;
    let root_index = roots.iter().position(|root| root.stat.st_dev == device);
    root_index.map_or_else(|| device.saturating_add(ROOTS_MAX as u64), |index| index as u64)
}

/// Calls `call` with a small buffer and, if that is too small, again with one of `max` bytes.
fn read_with_buffer(
    max: usize,
    call: impl Fn(&mut [u8]) -> rustix::io::Result<usize>,
) -> rustix::io::Result<Vec<u8>> {
    let mut small = [0; SMALL_BUFFER_LEN];
    match call(&mut small) {
        Ok(len) => Ok(small[..len].to_vec()),
        Err(Errno::RANGE) => {
            let mut buffer = vec![0; max];
            let len = call(&mut buffer)?;
            buffer.truncate(len);
            Ok(buffer)
        }
        Err(error) => Err(error),
    }
}
