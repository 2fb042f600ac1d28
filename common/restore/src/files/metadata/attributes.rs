//! Owner, extended attributes, mode, times and flags, set last and in this order: giving a file away takes
//! its capabilities, an access control list speaks of the mode, and an immutable file takes nothing any more.

use super::hard_links::LinkKey;
use crate::{files::target::Target, path::join_path};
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
pub(super) const CAPABILITY: &[u8] = b"security.capability";
const ACL_PREFIX: &[u8] = acl::PREFIX;
const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
/// Most bytes of names that Linux lists for one file (XATTR_LIST_MAX).
const XATTR_LIST_MAX: usize = 64 * 1024;

/// Setting attributes ends with this where the mode cannot be set and the one that stays lets more people read.
pub(crate) const EXPOSED: Errno = Errno::KEYREJECTED;

/// Flags that are set; whatever else a snapshot names is how its file system stored the file.
const FLAGS_SET: [IFlags; 8] = [
    IFlags::NODUMP,
    IFlags::SYNC,
    IFlags::DIRSYNC,
    IFlags::NOATIME,
    IFlags::COMPRESSED,
    IFlags::NOCOW,
    IFlags::APPEND,
    IFlags::IMMUTABLE,
];

/// What is set on an entry once its content is there.
#[derive(Debug, Clone)]
pub(crate) struct Attributes {
    mode: u32,
    uid: u32,
    gid: u32,
    mtime: Timestamp,
    more: Option<Box<holdfast_repo::Attributes>>,
    /// Of files and directories; nothing else has any, and must not be opened to set them.
    pub(crate) flags: u32,
    /// Set for the first of several names of one file.
    pub(crate) link: Option<LinkKey>,
}

impl From<&Entry> for Attributes {
    fn from(entry: &Entry) -> Self {
        Self {
            mode: entry.mode,
            uid: entry.uid,
            gid: entry.gid,
            mtime: entry.mtime,
            flags: Self::flags_of(entry),
            more: entry.attributes.clone(),
            link: LinkKey::of(entry),
        }
    }
}

impl From<&DirAbove> for Attributes {
    fn from(dir: &DirAbove) -> Self {
        let more = holdfast_repo::Attributes {
            xattrs: dir.xattrs.clone(),
            ..Default::default()
        };
        Self {
            mode: dir.mode,
            uid: dir.uid,
            gid: dir.gid,
            mtime: dir.mtime,
            more: more.boxed(),
            flags: 0,
            link: None,
        }
    }
}

/// How an entry is at hand.
#[derive(Clone, Copy)]
enum Handle<'h> {
    Open(BorrowedFd<'h>),
    /// The entry in /proc of a handle that only points there: it leads to that, be it a link, and nowhere else.
    Way(&'h [u8]),
}

impl Handle<'_> {
    fn set(self, name: &[u8], value: &[u8]) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fsetxattr(file, name, value, XattrFlags::empty()),
            Self::Way(way) => rustix::fs::setxattr(way, name, value, XattrFlags::empty()),
        }
    }

    fn remove(self, name: &[u8]) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fremovexattr(file, name),
            Self::Way(way) => rustix::fs::removexattr(way, name),
        }
    }

    fn names(self) -> Vec<u8> {
        let list = |names: &mut [u8]| match self {
            Self::Open(file) => rustix::fs::flistxattr(file, names),
            Self::Way(way) => rustix::fs::listxattr(way, names),
        };
        let mut few = [0; 512];
        match list(&mut few) {
            Ok(len) => few[..len].to_vec(),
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
            Self::Way(way) => rustix::fs::stat(way),
        }
    }

    fn set_mode(self, mode: u32) -> rustix::io::Result<()> {
        match self {
            Self::Open(file) => rustix::fs::fchmod(file, Mode::from_raw_mode(mode)),
            Self::Way(way) => rustix::fs::chmod(way, Mode::from_raw_mode(mode)),
        }
    }
}

/// What could not be set although the entry is usable without it.
#[derive(Default)]
struct Left {
    /// Not allowed to this user, or not known to the file system.
    some: bool,
    /// The same of its mode or its time.
    mode: bool,
    /// Anything else: reported.
    problem: Option<String>,
}

impl Left {
    fn note(&mut self, name: &[u8], errno: Errno) {
        match errno {
            _ if is_refusal(errno) => self.some = true,
            _ => {
                let name = name.escape_ascii();
                let problem = || format!("its extended attribute {name} cannot be set: {errno}");
                self.problem.get_or_insert_with(problem);
            }
        }
    }

    /// Whether a mode or a time was set; a file system that has none is no error.
    fn unless_refused(&mut self, outcome: rustix::io::Result<()>) -> rustix::io::Result<bool> {
        let is_refused = outcome.is_err_and(is_refusal);
        self.mode |= is_refused;
        if is_refused {
            Ok(false)
        } else {
            outcome.map(|()| true)
        }
    }

    fn count(self, target: &Target) -> Option<String> {
        if self.mode {
            target.counts.modes_left.fetch_add(1, Relaxed);
        }
        if self.some {
            target.counts.attributes_left.fetch_add(1, Relaxed);
        }
        self.problem
    }
}

impl Attributes {
    pub(crate) fn flags_of(entry: &Entry) -> u32 {
        match (&entry.kind, &entry.attributes) {
            (EntryKind::File { .. } | EntryKind::Dir { .. }, Some(more)) => more.flags,
            _ => 0,
        }
    }

    /// Last of all: an immutable file takes neither a name nor anything else.
    pub(crate) fn set_flags(&self, file: BorrowedFd<'_>, target: &Target) {
        if !set_flags(file, self.flags) {
            target.counts.attributes_left.fetch_add(1, Relaxed);
        }
    }

    /// Before there is content: what a file system takes only then.
    pub(crate) fn prepare(&self, file: BorrowedFd<'_>) {
        let no_cow = IFlags::from_bits_retain(self.flags).intersection(IFlags::NOCOW);
        if !no_cow.is_empty()
            && let Ok(flags) = rustix::fs::ioctl_getflags(file)
        {
            // If it fails, it fails again in the end, and is counted.
            let _ = rustix::fs::ioctl_setflags(file, flags | no_cow);
        }
    }

    /// Owner and mode of a new directory that may be all that others get to see should the restore end here; it stays
    /// writable, and gives nothing on that stands in an access control list.
    pub(crate) fn set_meanwhile(&self, dir: BorrowedFd<'_>, target: &Target) {
        let (owner, mode) = self.as_settable(target);
        let has_list = self
            .more
            .as_ref()
            .is_some_and(|more| more.xattrs.get(ACL_ACCESS).is_some());
        let mode = if has_list { mode & !0o070 } else { mode } | 0o700;
        // What fails here fails again in the end, and is told.
        let given = owner.map_or(Ok(()), |(uid, gid)| {
            rustix::fs::fchown(dir, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
        });
        let _ = given.and_then(|()| rustix::fs::fchmod(dir, Mode::from_raw_mode(mode)));
    }

    /// Sets all but the flags on an open file or directory. Says what could not be set and is worth a word, although
    /// the entry is usable without it.
    pub(crate) fn set(&self, file: BorrowedFd<'_>, target: &Target) -> rustix::io::Result<Option<String>> {
        let owned = self.give(target, |uid, gid| rustix::fs::fchown(file, uid, gid))?;
        let mut left = Left::default();
        self.set_mode(Handle::Open(file), owned, target, &mut left)?;
        left.unless_refused(rustix::fs::futimens(file, &self.times()))?;
        Ok(left.count(target))
    }

    /// Sets them on a name that cannot be opened: a link, a fifo, a device.
    pub(crate) fn set_at(
        &self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        kind: FileType,
        target: &Target,
    ) -> rustix::io::Result<Option<String>> {
        let is_link = kind == FileType::Symlink;
        let mut left = Left::default();
        if target.is_root || !is_link || self.more.as_ref().is_some_and(|more| !more.xattrs.is_empty()) {
            // Opening a fifo or a device has effects; pointing at it has none.
            let handle = holdfast_fs::open_below(dir, name, OFlags::PATH, Mode::empty())?;
            // Whoever may write to the directory may have given the name to a file that he would like to have.
            if FileType::from_raw_mode(rustix::fs::fstat(&handle)?.st_mode) != kind {
                return Err(Errno::STALE);
            }
            let owned = self.give(target, |uid, gid| {
                rustix::fs::chownat(&handle, "", uid, gid, AtFlags::EMPTY_PATH)
            })?;
            let way = join_path(b"/proc/self/fd", handle.as_raw_fd().to_string().as_bytes());
            if is_link {
                self.set_xattrs(Handle::Way(&way), owned, target, &mut left, |_| true);
            } else {
                self.set_mode(Handle::Way(&way), owned, target, &mut left)?;
            }
        } else {
            // Nobody else's it can be; only counted.
            self.give(target, |_, _| Ok(()))?;
        }
        left.unless_refused(rustix::fs::utimensat(
            dir,
            name,
            &self.times(),
            AtFlags::SYMLINK_NOFOLLOW,
        ))?;
        Ok(left.count(target))
    }

    /// Mode and extended attributes.
    fn set_mode(
        &self,
        handle: Handle<'_>,
        owned: bool,
        target: &Target,
        left: &mut Left,
    ) -> rustix::io::Result<()> {
        if target.replace || target.inherits {
            self.remove_others(handle);
        }
        // As long as its owner may write it: afterwards the mode may forbid that.
        self.set_xattrs(handle, owned, target, left, |name| !name.starts_with(ACL_PREFIX));
        // Behind the owner, which clears set-id bits; and never set for an owner who is not the one meant.
        let mode = if owned {
            self.mode
        } else {
            self.mode & !SET_ID_BITS
        };
        if !left.unless_refused(handle.set_mode(mode))? {
            let readers = self
                .group_bits()
                .map_or(mode, |bits| mode & !0o070 | bits << 3 & mode);
            let is_exposed = readers & 0o004 == 0 && handle.stat()?.st_mode & 0o044 & !readers != 0;
            left.some |= self.group_bits().is_some();
            return if is_exposed { Err(EXPOSED) } else { Ok(()) };
        }
        let lists_left = !self.set_xattrs(handle, owned, target, left, |name| name.starts_with(ACL_PREFIX));
        if lists_left && let Some(bits) = self.group_bits() {
            // Where there is a list, the mode shows as the group's what is the most for anyone named in it.
            handle.set_mode(mode & !0o070 | bits << 3 & mode)?;
        }
        Ok(())
    }

    /// Sets some of the extended attributes; says whether all of those are set now.
    fn set_xattrs(
        &self,
        handle: Handle<'_>,
        owned: bool,
        target: &Target,
        left: &mut Left,
        chosen: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let mut all = true;
        let xattrs = self.more.iter().flat_map(|more| more.xattrs.iter());
        for (name, value) in xattrs.filter(|(name, _)| chosen(name)) {
            let may = if target.is_root {
                // As with set-id: not for an owner who is not the one meant.
                owned || name != CAPABILITY
            } else {
                name.starts_with(b"user.") || owned && name.starts_with(ACL_PREFIX)
            };
            let outcome = if may && name.starts_with(ACL_PREFIX) {
                handle.set(name, &target.owners.list(value))
            } else if may {
                handle.set(name, value)
            } else {
                Err(Errno::PERM)
            };
            if let Err(errno) = outcome {
                left.note(name, errno);
                all = false;
            }
        }
        all
    }

    /// Removes what the entry had before or got from its directory. Labels that the system gives stay.
    fn remove_others(&self, handle: Handle<'_>) {
        for name in handle.names().split(|byte| *byte == 0) {
            let is_wanted = self
                .more
                .as_ref()
                .is_some_and(|more| more.xattrs.get(name).is_some());
            if is_restored(name)
                && !is_wanted
                && let Err(errno) = handle.remove(name)
            {
                tracing::debug!(name = %name.escape_ascii(), error = %errno, "cannot remove an extended attribute");
            }
        }
    }

    /// What the access control list gives the group itself.
    fn group_bits(&self) -> Option<u32> {
        acl::group_bits(self.more.as_ref()?.xattrs.get(ACL_ACCESS)?)
    }

    /// Whether a file already has them, as far as this user could set them.
    pub(crate) fn are_set(&self, file: BorrowedFd<'_>, stat: &Stat, target: &Target) -> bool {
        let has = |(name, value): (&[u8], &[u8])| {
            let wanted = if name.starts_with(ACL_PREFIX) {
                target.owners.list(value)
            } else {
                value.to_vec()
            };
            let mut now = vec![0; wanted.len()];
            rustix::fs::fgetxattr(file, name, &mut now[..]) == Ok(wanted.len()) && now == wanted
        };
        let xattrs = self.more.as_ref().map(|more| &more.xattrs);
        let is_extra =
            |name: &[u8]| is_restored(name) && xattrs.is_none_or(|xattrs| xattrs.get(name).is_none());
        let flags = IFlags::from_bits_retain(self.flags) & IFlags::from_iter(FLAGS_SET);
        if !xattrs.is_none_or(|xattrs| xattrs.iter().all(has))
            || Handle::Open(file).names().split(|byte| *byte == 0).any(is_extra)
            || !(flags.is_empty() || rustix::fs::ioctl_getflags(file).is_ok_and(|now| now.contains(flags)))
        {
            return false;
        }
        let (owned, mode) = self.as_settable(target);
        let same_owner = owned.is_none_or(|owner| owner == (stat.st_uid, stat.st_gid));
        same_owner && stat.st_mode & 0o7777 == mode && crate::files::lookup::times(stat).0 == self.mtime
    }

    /// Whether nobody can read or write a file who may not do so once they are set. One that an earlier
    /// restore left unfinished is private.
    pub(crate) fn are_as_wide_as(&self, stat: &Stat, target: &Target) -> bool {
        let (owned, mode) = self.as_settable(target);
        let others = stat.st_mode & 0o077;
        let is_private = others == 0 && stat.st_uid == target.uid;
        let same_owner = owned.map_or(stat.st_uid == target.uid, |owner| {
            owner == (stat.st_uid, stat.st_gid)
        });
        is_private || (same_owner && others & !mode == 0)
    }

    /// The owner that is set, if any is, and the mode.
    fn as_settable(&self, target: &Target) -> (Option<(u32, u32)>, u32) {
        let valid = self.uid != u32::MAX && self.gid != u32::MAX;
        let owner = target.owners.here(self.uid, self.gid);
        if target.is_root && valid {
            (Some(owner), self.mode)
        } else if !target.is_root && owner == (target.uid, target.gid) {
            (None, self.mode)
        } else {
            (None, self.mode & !SET_ID_BITS)
        }
    }

    /// Whether the entry now has the owner that it should have.
    fn give(
        &self,
        target: &Target,
        chown: impl Fn(Option<Uid>, Option<Gid>) -> rustix::io::Result<()>,
    ) -> rustix::io::Result<bool> {
        // All bits set is no id, but "leave it" in the system call.
        let valid = self.uid != u32::MAX && self.gid != u32::MAX;
        let (uid, gid) = target.owners.here(self.uid, self.gid);
        if target.is_root && valid {
            match chown(Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))) {
                Ok(()) => {
                    target.owners.count(self.uid, self.gid);
                    return Ok(true);
                }
                // Root of a user namespace that does not have this id, or a file system without owners.
                Err(errno) if errno == Errno::INVAL || is_refusal(errno) => {}
                Err(errno) => return Err(errno),
            }
        }
        // Anybody may choose among the groups of their own, and colleagues depend on it.
        let has_group =
            !target.is_root && valid && (chown(None, Some(Gid::from_raw(gid))).is_ok() || gid == target.gid);
        let same = has_group && uid == target.uid;
        if !same {
            target.counts.owners_kept.fetch_add(1, Relaxed);
        }
        Ok(same)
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

/// Not allowed to this user, or not known to the file system.
fn is_refusal(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::NOSYS
    )
}

/// Sets a file's flags; says whether it has all of them now.
pub(super) fn set_flags(file: BorrowedFd<'_>, flags: u32) -> bool {
    let wanted = IFlags::from_bits_retain(flags);
    let wanted = FLAGS_SET.into_iter().filter(|flag| wanted.contains(*flag));
    let all = wanted.clone().fold(IFlags::empty(), IFlags::union);
    if all.is_empty() {
        return true;
    }
    let Ok(now) = rustix::fs::ioctl_getflags(file) else {
        return false;
    };
    if now.contains(all) || rustix::fs::ioctl_setflags(file, now | all).is_ok() {
        return true;
    }
    // A file system that does not know one refuses all: those that it knows, one by one, what forbids
    // further changes last.
    let mut now = now;
    for flag in wanted {
        if rustix::fs::ioctl_setflags(file, now | flag).is_ok() {
            now |= flag;
        }
    }
    now.contains(all)
}

/// Extended attributes that a restore sets and removes; others are labels that the system gives.
fn is_restored(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || name.starts_with(b"trusted.")
        || name.starts_with(ACL_PREFIX)
        || name == CAPABILITY
}
