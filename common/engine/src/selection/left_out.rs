//! Decides which directories below a root are skipped, and why. The decision is made before a directory is opened and,
//! for known mount points, without accessing the mounted file system.

use super::{
    Selection,
    mounts::{MountKind, is_pseudo},
};
use holdfast_fs::OWN_DIR_MARKER;
use holdfast_repo::LeftOut;
use rustix::fs::{Access, AtFlags, Mode, OFlags, Stat, StatxAttributes, StatxFlags, accessat, openat, statx};
use std::{
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

impl Selection {
    /// Returns the reason to skip a directory that was a mount point when the backup started, judging only by its path.
    /// `root` is an index into `roots`. The caller must still compare devices, because the mount may be a bind mount of
    /// the root's own file system.
    pub fn mounted(&self, root: usize, path: impl FnOnce() -> PathBuf) -> Option<LeftOut> {
        let mounts = &self.roots[root].mounts;
        if self.cross_mounts || mounts.is_empty() {
            return None;
        }
        mounts.get(&path())?.left_out()
    }

    /// Whether the skipped mount at `path` below a root may hold data that needs a backup.
    pub fn may_hold_data(&self, root: usize, path: &Path) -> bool {
        let root = &self.roots[root];
        let kind = (root.mounts.get(path)).or_else(|| root.original_mounts.as_ref()?.get(path));
        kind != Some(&MountKind::Transient)
    }

    /// Returns the reason to skip the directory at `path` below a root, if there is one. `stat` is the directory's
    /// metadata, and `parent_dev` is the device of its `parent`.
    pub fn left_out(
        &self,
        root: usize,
        path: &Path,
        parent: &OwnedFd,
        parent_dev: u64,
        stat: &Stat,
    ) -> Option<LeftOut> {
        let name = path.file_name().unwrap_or_default().as_bytes();
        // Btrfs subvolumes have their own device numbers, but are not mounts.
        if stat.st_dev != parent_dev && is_mount_point(parent, name) {
            if !self.cross_mounts && self.roots[root].mounts.get(path) != Some(&MountKind::Local) {
                return Some(LeftOut::Mount);
            }
            // Open the directory, because an automounter mounts it only then.
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            if openat(parent, name, flags, Mode::empty()).is_ok_and(|dir| is_pseudo(&dir)) {
                return Some(LeftOut::Pseudo);
            }
        }
        let is_own = self.own_dirs.contains(&(stat.st_dev, stat.st_ino)) || holds_own_data(parent, name);
        is_own.then_some(LeftOut::Own)
    }
}

/// Whether `name` is a mount point. Kernels before 5.8 do not report this. The caller has seen that the directory is on
/// another device, so it then counts as a mount point unless it has the inode number of a Btrfs subvolume.
fn is_mount_point(parent: &OwnedFd, name: &[u8]) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    statx(parent, name, flags, StatxFlags::INO).map_or(true, |metadata| {
        if metadata.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) {
            metadata.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
        } else {
            metadata.stx_ino != SUBVOLUME_INODE
        }
    })
}

/// The inode number of the top directory of every Btrfs subvolume (`BTRFS_FIRST_FREE_OBJECTID`).
const SUBVOLUME_INODE: u64 = 256;

/// Whether a directory is a Holdfast store, whose packs would otherwise be backed up into that same store, or has the
/// keys of an administrator or a user.
fn holds_own_data(parent: &OwnedFd, name: &[u8]) -> bool {
    let contains = |file: &[u8]| {
        let path = [name, file].concat();
        accessat(parent, path, Access::EXISTS, AtFlags::empty()).is_ok()
    };
    (contains(b"/holdfast-store.toml") && contains(b"/packs")) || holds_keys(parent, name)
}

pub(super) fn holds_keys(parent: &OwnedFd, name: &[u8]) -> bool {
    let contains = |file: &str| {
        let path = [name, b"/", file.as_bytes()].concat();
        accessat(parent, path, Access::EXISTS, AtFlags::empty()).is_ok()
    };
    contains(OWN_DIR_MARKER) || (contains("context.toml") && contains("keyring"))
}
