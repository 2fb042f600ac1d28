//! What of a root is left out, and why: told before anything is opened, of mounts before anything is asked of them.

use super::{Selection, mounts::is_pseudo};
use holdfast_repo::LeftOut;
use rustix::fs::{Access, AtFlags, Mode, OFlags, Stat, StatxAttributes, StatxFlags, accessat, openat, statx};
use std::{os::fd::OwnedFd, path::PathBuf};

impl Selection {
    /// Why a directory is left out that another file system was mounted on when the run began: known by its path alone.
    /// A part of the root's own file system may be mounted there as well, which its device tells.
    #[must_use]
    pub fn mounted(&self, root: usize, path: impl FnOnce() -> PathBuf) -> Option<LeftOut> {
        let mounts = &self.roots[root].mounts;
        if self.cross_mounts || mounts.is_empty() {
            return None;
        }
        mounts.get(&path()).copied()
    }

    /// Why a directory is left out, if it is, once it was looked at by its name in `above`, which is on the device `above_dev`.
    #[must_use]
    pub fn left_out(&self, above: &OwnedFd, above_dev: u64, name: &[u8], stat: &Stat) -> Option<LeftOut> {
        // Subvolumes have devices of their own and are no mounts.
        if stat.st_dev != above_dev && is_mount(above, name) {
            if !self.cross_mounts {
                return Some(LeftOut::Mount);
            }
            // Opened once, since an automounter waits for that.
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            if openat(above, name, flags, Mode::empty()).is_ok_and(|dir| is_pseudo(&dir)) {
                return Some(LeftOut::Pseudo);
            }
        }
        let is_own = self.own.contains(&(stat.st_dev, stat.st_ino)) || is_store(above, name);
        is_own.then_some(LeftOut::Own)
    }
}

/// Whether a file system is mounted under that name. Where the kernel does not say (before 5.8), another device is taken for
/// one unless it is a subvolume, which has the number that all of them have.
fn is_mount(above: &OwnedFd, name: &[u8]) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    statx(above, name, flags, StatxFlags::INO).map_or(true, |found| {
        if found.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) {
            found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
        } else {
            found.stx_ino != SUBVOLUME_INODE
        }
    })
}

/// Inode number of the top directory of every subvolume of btrfs (`BTRFS_FIRST_FREE_OBJECTID`).
const SUBVOLUME_INODE: u64 = 256;

/// A directory that is one of our stores: its packs would be backed up into themselves.
fn is_store(above: &OwnedFd, name: &[u8]) -> bool {
    let has = |file: &[u8]| {
        let path = [name, file].concat();
        accessat(above, path, Access::EXISTS, AtFlags::empty()).is_ok()
    };
    has(b"/holdfast-store.toml") && has(b"/packs")
}
