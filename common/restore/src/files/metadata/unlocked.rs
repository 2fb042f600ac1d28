//! A directory that forbids changes, by its mode or its flags, is opened for them as long as a restore needs that.

use crate::files::lookup;
use rustix::fs::{self, IFlags, Mode, Timespec, Timestamps, UTIME_OMIT};
use std::os::fd::BorrowedFd;

/// Flags under which nothing is renamed or removed.
pub(crate) const PROTECTING: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// What was lifted, to be put back. What fails here shows as the failure of the change itself.
#[derive(Default)]
pub(crate) struct Unlocked {
    mode: Option<Mode>,
    flags: Option<IFlags>,
}

impl Unlocked {
    /// Lets its owner write to it. Flags are lifted only where the snapshot has such flags for it too (`recorded`): others were set
    /// since, by somebody who wants it to stay as it is.
    pub(crate) fn dir(dir: BorrowedFd<'_>, recorded: u32) -> Self {
        let flags = Self::flags(dir, recorded).flags;
        let user = rustix::process::geteuid();
        let own = (!user.is_root())
            .then(|| fs::fstat(dir).ok())
            .flatten()
            .filter(|stat| stat.st_uid == user.as_raw());
        let mode = own.map(|stat| Mode::from_raw_mode(stat.st_mode));
        let mode =
            mode.filter(|mode| !mode.contains(Mode::RWXU) && fs::fchmod(dir, *mode | Mode::RWXU).is_ok());
        Self { mode, flags }
    }

    /// Lifts the flags alone.
    pub(crate) fn flags(file: BorrowedFd<'_>, recorded: u32) -> Self {
        let now = (recorded & PROTECTING.bits() != 0)
            .then(|| fs::ioctl_getflags(file).ok())
            .flatten();
        let lifted = |now: &IFlags| {
            now.intersects(PROTECTING) && fs::ioctl_setflags(file, now.difference(PROTECTING)).is_ok()
        };
        Self {
            mode: None,
            flags: now.filter(lifted),
        }
    }

    /// Puts back what was lifted.
    pub(crate) fn lock(&self, file: BorrowedFd<'_>) {
        let mode = self.mode.map_or(Ok(()), |mode| fs::fchmod(file, mode));
        if let Err(errno) =
            mode.and_then(|()| self.flags.map_or(Ok(()), |flags| fs::ioctl_setflags(file, flags)))
        {
            tracing::warn!(error = %errno, "cannot reset the mode or flags that the restore changed temporarily");
        }
    }
}

/// Changes what is in a directory that has its final attributes already, and leaves those as they are, its time too.
pub(crate) fn quietly<T>(dir: BorrowedFd<'_>, recorded: u32, change: impl FnOnce() -> T) -> T {
    let before = fs::fstat(dir).map(|stat| lookup::times(&stat).0);
    let unlocked = Unlocked::dir(dir, recorded);
    let outcome = change();
    if let Ok(mtime) = before {
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: mtime.secs,
                tv_nsec: mtime.nanos.into(),
            },
        };
        // Where times cannot be set, that was counted when the directory was restored.
        let _ = fs::futimens(dir, &times);
    }
    unlocked.lock(dir);
    outcome
}
