//! Applies an entry's metadata after its content is written: owner, extended attributes, mode, times and flags.
//!
//! The order matters. Changing the owner clears capabilities, an ACL affects the mode, and an immutable file accepts no
//! further changes.

use crate::{
    files::{
        metadata::{
            inode_flags::{RESTORED_FLAGS, set_flags},
            link_key::LinkKey,
        },
        target::Target,
    },
    path::join_path,
};
use holdfast_repo::{DirAbove, Entry, EntryKind, Timestamp, acl};
use rustix::{
    fs::{
        AtFlags, FileType, Gid, IFlags, Mode, OFlags, Stat, Timespec, Timestamps, UTIME_OMIT, Uid, XattrFlags,
    },
    io::Errno,
};
use std::{
    os::fd::{AsRawFd as _, BorrowedFd},
    sync::atomic::Ordering::Relaxed,
};

pub(super) const SET_USER_ID: u32 = 0o4000;
pub(super) const SET_GROUP_ID: u32 = 0o2000;
const SET_ID_BITS: u32 = SET_USER_ID | SET_GROUP_ID;
const GROUP_READ: u32 = 0o040;
const OTHERS_READ: u32 = 0o004;
pub(super) const CAPABILITY: &[u8] = b"security.capability";
const ACL_PREFIX: &[u8] = acl::PREFIX;
const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
/// Maximum total length of the extended attribute names that Linux lists for one file.
const XATTR_LIST_MAX: usize = 64 * 1024;

/// Sentinel error: the mode cannot be set, and the entry's current mode lets more users read it than the snapshot's.
pub(crate) const EXPOSED: Errno = Errno::KEYREJECTED;

/// The metadata to apply to an entry once its content is written.
#[derive(Debug, Clone)]
pub(crate) struct Attributes {
    mode: u32,
    uid: u32,
    gid: u32,
    mtime: Timestamp,
    extended: Option<Box<holdfast_repo::Attributes>>,
    /// Inode flags. Only files and directories have them; other entries must not be opened to set flags.
    pub(crate) flags: u32,
    /// Set if the entry is the first of several hard links to one file.
    pub link: Option<LinkKey>,
}

impl From<&Entry> for Attributes {
    fn from(entry: &Entry) -> Self {
        Self {
            mode: entry.mode,
            uid: entry.uid,
            gid: entry.gid,
            mtime: entry.mtime,
            flags: Self::flags_of(entry),
            extended: entry.attributes.clone(),
            link: LinkKey::of(entry),
        }
    }
}

impl From<&DirAbove> for Attributes {
    fn from(dir: &DirAbove) -> Self {
        let extended = holdfast_repo::Attributes {
            xattrs: dir.xattrs.clone(),
            ..Default::default()
        };
        Self {
            mode: dir.mode,
            uid: dir.uid,
            gid: dir.gid,
            mtime: dir.mtime,
            extended: extended.boxed(),
            flags: 0,
            link: None,
        }
    }
}

/// A reference to the entry whose attributes are set.
#[derive(Clone, Copy)]
enum Handle<'h> {
    Open(BorrowedFd<'h>),
    /// The `/proc/self/fd` path of an `O_PATH` descriptor. It resolves to exactly that entry, even if it is a symlink.
    ProcPath(&'h [u8]),
}

impl Handle<'_> {
    fn set_xattr(self, name: &[u8], value: &[u8]) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fsetxattr(file, name, value, XattrFlags::empty()),
            Self::ProcPath(proc_path) => rustix::fs::setxattr(proc_path, name, value, XattrFlags::empty()),
        }
    }

    fn remove_xattr(self, name: &[u8]) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fremovexattr(file, name),
            Self::ProcPath(proc_path) => rustix::fs::removexattr(proc_path, name),
        }
    }

    /// The names of the extended attributes, separated by NUL bytes. Empty if they cannot be listed.
    fn xattr_names(self) -> Vec<u8> {
        let list = |names: &mut [u8]| match self {
            Self::Open(file) => rustix::fs::flistxattr(file, names),
            Self::ProcPath(proc_path) => rustix::fs::listxattr(proc_path, names),
        };
        let mut small_buffer = [0; 512];
        match list(&mut small_buffer) {
            Ok(len) => small_buffer[..len].to_vec(),
            Err(Errno::RANGE) => {
                let mut names = vec![0; XATTR_LIST_MAX];
                let len = list(&mut names).unwrap_or(0);
                names.truncate(len);
                names
            }
            Err(_) => Vec::new(),
        }
    }

    fn stat(self) -> rustix::io::Result<Stat> {
        match self {
            Self::Open(file) => rustix::fs::fstat(file),
            Self::ProcPath(proc_path) => rustix::fs::stat(proc_path),
        }
    }

    fn set_mode(self, mode: u32) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fchmod(file, Mode::from_raw_mode(mode)),
            Self::ProcPath(proc_path) => rustix::fs::chmod(proc_path, Mode::from_raw_mode(mode)),
        }
    }
}

/// The attributes that could not be set, although the entry is usable without them.
#[derive(Default)]
struct SkippedAttributes {
    /// An extended attribute was denied to this user or is unsupported by the file system.
    xattrs: bool,
    /// The mode or the time was denied or is unsupported.
    mode_or_time: bool,
    /// The first failure with any other cause. It is reported as a problem.
    problem: Option<String>,
}

impl SkippedAttributes {
    fn record_xattr_error(&mut self, name: &[u8], errno: Errno) {
        if is_denied_or_unsupported(errno) {
            self.xattrs = true;
        } else {
            let name = name.escape_ascii();
            let problem = || format!("its extended attribute {name} cannot be set: {errno}");
            self.problem.get_or_insert_with(problem);
        }
    }

    /// Returns whether a mode or time was set. A denied or unsupported change is recorded and is not an error.
    fn skip_if_denied(&mut self, outcome: rustix::io::Result<()>) -> rustix::io::Result<bool> {
        let is_refused = outcome.is_err_and(is_denied_or_unsupported);
        self.mode_or_time |= is_refused;
        if is_refused {
            Ok(false)
        } else {
            outcome.map(|()| true)
        }
    }

    /// Adds the skipped attributes to the target's counters, and returns the problem to report, if any.
    fn into_problem(self, target: &Target) -> Option<String> {
        if self.mode_or_time {
            target.counts.modes_left.fetch_add(1, Relaxed);
        }
        if self.xattrs {
            target.counts.attributes_left.fetch_add(1, Relaxed);
        }
        self.problem
    }
}

impl Attributes {
    pub(crate) fn flags_of(entry: &Entry) -> u32 {
        match (&entry.kind, &entry.attributes) {
            (EntryKind::File { .. } | EntryKind::Dir { .. }, Some(extended)) => extended.flags,
            _ => 0,
        }
    }

    /// Sets the inode flags. This must come last, because an immutable file cannot be renamed, linked or changed.
    pub(crate) fn set_flags(&self, file: BorrowedFd<'_>, target: &Target) {
        if !set_flags(file, self.flags) {
            target.counts.attributes_left.fetch_add(1, Relaxed);
        }
    }

    /// Sets the no-copy-on-write flag, which a file system accepts only while the file is empty.
    pub fn prepare(&self, file: BorrowedFd<'_>) {
        let no_cow = IFlags::from_bits_retain(self.flags).intersection(IFlags::NOCOW);
        if !no_cow.is_empty()
            && let Ok(flags) = rustix::fs::ioctl_getflags(file)
        {
            // A failure recurs when the final flags are set, and is counted then.
            let _ = rustix::fs::ioctl_setflags(file, flags | no_cow);
        }
    }

    /// Gives a new directory a provisional owner and mode, which other users see if the restore stops here. The
    /// directory remains writable. If it has an ACL, the group bits are cleared, because they represent the ACL's mask.
    pub(crate) fn set_provisional(&self, dir: BorrowedFd<'_>, target: &Target) {
        let (owner, mode) = self.effective_owner_and_mode(target);
        let has_acl = self
            .extended
            .as_ref()
            .is_some_and(|extended| extended.xattrs.get(ACL_ACCESS).is_some());
        let mode = if has_acl { mode & !0o070 } else { mode } | 0o700;
        // A failure recurs when the final attributes are set, and is reported then.
        let chowned = owner.map_or(Ok(()), |(uid, gid)| {
            rustix::fs::fchown(dir, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
        });
        let _ = chowned.and_then(|()| rustix::fs::fchmod(dir, Mode::from_raw_mode(mode)));
    }

    /// Sets everything except the flags on an open file or directory. Returns a problem to report if an attribute could
    /// not be set but the entry is still usable.
    pub fn set(&self, file: BorrowedFd<'_>, target: &Target) -> rustix::io::Result<Option<String>> {
        let has_owner = self.set_owner(target, |uid, gid| rustix::fs::fchown(file, uid, gid))?;
        let mut skipped = SkippedAttributes::default();
        self.set_mode_and_xattrs(Handle::Open(file), has_owner, target, &mut skipped)?;
        skipped.skip_if_denied(rustix::fs::futimens(file, &self.times()))?;
        Ok(skipped.into_problem(target))
    }

    /// Sets the attributes of an entry that cannot be opened: a symlink, FIFO or device.
    pub(crate) fn set_at(
        &self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        kind: FileType,
        target: &Target,
    ) -> rustix::io::Result<Option<String>> {
        let is_symlink = kind == FileType::Symlink;
        let has_xattrs = self
            .extended
            .as_ref()
            .is_some_and(|extended| !extended.xattrs.is_empty());
        let mut skipped = SkippedAttributes::default();
        if target.is_root || !is_symlink || has_xattrs {
            // Opening a FIFO or a device has side effects; `O_PATH` has none.
            let handle = holdfast_fs::open_below(dir, name, OFlags::PATH, Mode::empty())?;
            // A user with write access to the directory may have substituted a file in order to gain ownership of it.
            if FileType::from_raw_mode(rustix::fs::fstat(&handle)?.st_mode) != kind {
                return Err(Errno::STALE);
            }
            let has_owner = self.set_owner(target, |uid, gid| {
                rustix::fs::chownat(&handle, "", uid, gid, AtFlags::EMPTY_PATH)
            })?;
            let proc_path = join_path(b"/proc/self/fd", handle.as_raw_fd().to_string().as_bytes());
            if is_symlink {
                self.set_xattrs(
                    Handle::ProcPath(&proc_path),
                    has_owner,
                    target,
                    &mut skipped,
                    |_| true,
                );
            } else {
                self.set_mode_and_xattrs(Handle::ProcPath(&proc_path), has_owner, target, &mut skipped)?;
            }
        } else {
            // Only root could change the symlink's owner, so just count a mismatch.
            self.set_owner(target, |_, _| Ok(()))?;
        }
        skipped.skip_if_denied(rustix::fs::utimensat(
            dir,
            name,
            &self.times(),
            AtFlags::SYMLINK_NOFOLLOW,
        ))?;
        Ok(skipped.into_problem(target))
    }

    /// Sets the mode and the extended attributes. `has_owner` tells whether the entry has its intended owner.
    fn set_mode_and_xattrs(
        &self,
        handle: Handle<'_>,
        has_owner: bool,
        target: &Target,
        skipped: &mut SkippedAttributes,
    ) -> rustix::io::Result<()> {
        if target.may_replace || target.has_default_acl {
            self.remove_extra_xattrs(handle);
        }
        // Set these while the owner can still write to the entry; the final mode may forbid that.
        self.set_xattrs(handle, has_owner, target, skipped, |name| {
            !name.starts_with(ACL_PREFIX)
        });
        // The mode comes after the owner, because `chown` clears set-ID bits. They are never set for the wrong owner.
        let mode = if has_owner {
            self.mode
        } else {
            self.mode & !SET_ID_BITS
        };
        let is_mode_set = skipped.skip_if_denied(handle.set_mode(mode))?;
        if !is_mode_set {
            // The file system refused the mode. A private entry must not end up readable by its group or by others.
            // With an ACL, the group's rights are those of its ACL entry, limited by the mask.
            let effective_mode = self
                .group_bits()
                .map_or(mode, |bits| limit_group_bits(mode, bits));
            let is_private = effective_mode & OTHERS_READ == 0;
            let forbidden_bits = (GROUP_READ | OTHERS_READ) & !effective_mode;
            let is_exposed = is_private && handle.stat()?.st_mode & forbidden_bits != 0;
            skipped.xattrs |= self.group_bits().is_some();
            return if is_exposed { Err(EXPOSED) } else { Ok(()) };
        }
        let acls_failed = !self.set_xattrs(handle, has_owner, target, skipped, |name| {
            name.starts_with(ACL_PREFIX)
        });
        if acls_failed && let Some(bits) = self.group_bits() {
            // With an ACL, the group bits are its mask. Without the ACL, reduce them to the group's own permissions.
            handle.set_mode(limit_group_bits(mode, bits))?;
        }
        Ok(())
    }

    /// Sets the extended attributes that `filter` selects. Returns whether all of them were set.
    fn set_xattrs(
        &self,
        handle: Handle<'_>,
        has_owner: bool,
        target: &Target,
        skipped: &mut SkippedAttributes,
        filter: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let mut all_set = true;
        let xattrs = self.extended.iter().flat_map(|extended| extended.xattrs.iter());
        for (name, value) in xattrs.filter(|(name, _)| filter(name)) {
            let is_permitted = if target.is_root {
                // Like set-ID bits, capabilities are never set for the wrong owner.
                has_owner || name != CAPABILITY
            } else {
                name.starts_with(b"user.") || (has_owner && name.starts_with(ACL_PREFIX))
            };
            let outcome = if is_permitted && name.starts_with(ACL_PREFIX) {
                handle.set_xattr(name, &target.owners.map_acl(value))
            } else if is_permitted {
                handle.set_xattr(name, value)
            } else {
                Err(Errno::PERM)
            };
            if let Err(errno) = outcome {
                skipped.record_xattr_error(name, errno);
                all_set = false;
            }
        }
        all_set
    }

    /// Removes extended attributes that the entry had before or inherited from its directory. System labels are kept.
    fn remove_extra_xattrs(&self, handle: Handle<'_>) {
        for name in handle.xattr_names().split(|byte| *byte == 0) {
            let is_wanted = self
                .extended
                .as_ref()
                .is_some_and(|extended| extended.xattrs.get(name).is_some());
            if is_managed_xattr(name)
                && !is_wanted
                && let Err(errno) = handle.remove_xattr(name)
            {
                tracing::debug!(name = %name.escape_ascii(), error = %errno, "cannot remove an extended attribute");
            }
        }
    }

    /// The permissions that the ACL grants to the owning group.
    fn group_bits(&self) -> Option<u32> {
        acl::group_bits(self.extended.as_ref()?.xattrs.get(ACL_ACCESS)?)
    }

    /// Whether a file already has these attributes, as far as this user could set them.
    pub(crate) fn are_set(&self, file: BorrowedFd<'_>, stat: &Stat, target: &Target) -> bool {
        let has_xattr = |(name, value): (&[u8], &[u8])| {
            let wanted = if name.starts_with(ACL_PREFIX) {
                target.owners.map_acl(value)
            } else {
                value.to_vec()
            };
            let mut current = vec![0; wanted.len()];
            rustix::fs::fgetxattr(file, name, &mut current[..]) == Ok(wanted.len()) && current == wanted
        };
        let xattrs = self.extended.as_ref().map(|extended| &extended.xattrs);
        let is_extra =
            |name: &[u8]| is_managed_xattr(name) && xattrs.is_none_or(|xattrs| xattrs.get(name).is_none());
        let flags = IFlags::from_bits_retain(self.flags) & IFlags::from_iter(RESTORED_FLAGS);
        let has_all_xattrs = xattrs.is_none_or(|xattrs| xattrs.iter().all(has_xattr));
        if !has_all_xattrs
            || Handle::Open(file)
                .xattr_names()
                .split(|byte| *byte == 0)
                .any(is_extra)
        {
            return false;
        }
        let has_all_flags =
            flags.is_empty() || rustix::fs::ioctl_getflags(file).is_ok_and(|current| current.contains(flags));
        if !has_all_flags {
            return false;
        }
        let (intended_owner, mode) = self.effective_owner_and_mode(target);
        let same_owner = intended_owner.is_none_or(|owner| owner == (stat.st_uid, stat.st_gid));
        let (mtime, _) = crate::files::lookup::times(stat);
        same_owner && stat.st_mode & 0o7777 == mode && mtime == self.mtime
    }

    /// Whether every user who can now read or write the file may also do so with these attributes. This holds for a
    /// file that an earlier restore left unfinished, because only its owner can access it.
    pub(crate) fn permit_current_access(&self, stat: &Stat, target: &Target) -> bool {
        let (intended_owner, mode) = self.effective_owner_and_mode(target);
        let group_and_other_bits = stat.st_mode & 0o077;
        let is_private = group_and_other_bits == 0 && stat.st_uid == target.uid;
        let same_owner = intended_owner.map_or(stat.st_uid == target.uid, |owner| {
            owner == (stat.st_uid, stat.st_gid)
        });
        is_private || (same_owner && group_and_other_bits & !mode == 0)
    }

    /// The owner that this process would set, if any, and the resulting mode.
    fn effective_owner_and_mode(&self, target: &Target) -> (Option<(u32, u32)>, u32) {
        let has_valid_ids = self.uid != u32::MAX && self.gid != u32::MAX;
        let owner = target.owners.local_ids(self.uid, self.gid);
        if target.is_root && has_valid_ids {
            (Some(owner), self.mode)
        } else if !target.is_root && owner == (target.uid, target.gid) {
            (None, self.mode)
        } else {
            (None, self.mode & !SET_ID_BITS)
        }
    }

    /// Changes the owner as far as permitted. Returns whether the entry now has its intended owner.
    fn set_owner(
        &self,
        target: &Target,
        chown: impl Fn(Option<Uid>, Option<Gid>) -> rustix::io::Result<()>,
    ) -> rustix::io::Result<bool> {
        // An ID with all bits set means "unchanged" to `chown`.
        let has_valid_ids = self.uid != u32::MAX && self.gid != u32::MAX;
        let (uid, gid) = target.owners.local_ids(self.uid, self.gid);
        if target.is_root && has_valid_ids {
            match chown(Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))) {
                Ok(()) => {
                    target.owners.count(self.uid, self.gid);
                    return Ok(true);
                }
                // The ID is not mapped in this user namespace, or the file system has no owners.
                Err(errno) if errno == Errno::INVAL || is_denied_or_unsupported(errno) => {}
                Err(errno) => return Err(errno),
            }
        }
        // Without root, still try to set the group: a user may choose any of their own groups, and its other members
        // need it for access.
        let has_group = !target.is_root
            && has_valid_ids
            && (chown(None, Some(Gid::from_raw(gid))).is_ok() || gid == target.gid);
        let has_owner = has_group && uid == target.uid;
        if !has_owner {
            target.counts.owners_kept.fetch_add(1, Relaxed);
        }
        Ok(has_owner)
    }

    fn times(&self) -> Timestamps {
        Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: self.mtime.secs,
                tv_nsec: self.mtime.nanos.into(),
            },
        }
    }
}

/// Removes from `mode` the group permissions that are not in `allowed`, which is an `rwx` triple.
fn limit_group_bits(mode: u32, allowed: u32) -> u32 {
    (mode & !0o070) | (mode & (allowed << 3))
}

/// Whether the operation is denied to this user or unsupported by the file system.
fn is_denied_or_unsupported(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::NOSYS
    )
}

/// Whether a restore sets and removes this extended attribute. Others are labels that the system assigns.
fn is_managed_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || name.starts_with(b"trusted.")
        || name.starts_with(ACL_PREFIX)
        || name == CAPABILITY
}
