//! Reads the kernel's mount table. It identifies mount points without accessing their file systems, whose servers may
//! be offline.

use holdfast_core::limits::MOUNT_TABLE_MAX;
use holdfast_repo::LeftOut;
use rustix::fs::fstatfs;
use std::{
    collections::HashMap,
    fs::File,
    io::Read as _,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

/// The magic numbers (linux/magic.h) and names of pseudo file systems, whose files hold no data to back up.
const PSEUDO_FILE_SYSTEMS: &[(u64, &[u8])] = &[
    (0x9fa0, b"proc"),
    (0x6265_6572, b"sysfs"),
    (0x6462_6720, b"debugfs"),
    (0x7472_6163, b"tracefs"),
    (0x7363_6673, b"securityfs"),
    (0x0027_e0eb, b"cgroup"),
    (0x6367_7270, b"cgroup2"),
    (0xcafe_4a11, b"bpf"),
    (0x6165_676c, b"pstore"),
    (0x6265_6570, b"configfs"),
    (0x6573_5543, b"fusectl"),
    (0x1980_0202, b"mqueue"),
    (0x9584_58f6, b"hugetlbfs"),
    (0x0187, AUTOFS),
    (0x6e73_6673, b"nsfs"),
    (0x1cd1, b"devpts"),
    (0xde5e_81e4, b"efivarfs"),
    (0x4249_4e4d, b"binfmt_misc"),
    (0xf97c_ff8c, b"selinuxfs"),
    (0x6757_6f5f, b"rpc_pipefs"),
];

/// An autofs mount point is not skipped as a pseudo file system, because the file system that is mounted there on
/// access may hold data.
const AUTOFS: &[u8] = b"autofs";

/// Whether an open directory is on a pseudo file system.
pub fn is_pseudo(dir: &OwnedFd) -> bool {
    fstatfs(dir).is_ok_and(|fs| {
        PSEUDO_FILE_SYSTEMS
            .iter()
            .any(|(magic, _)| *magic == fs.f_type as u64)
    })
}

/// The types of local, persistent file systems.
const LOCAL_TYPES: [&str; 14] = [
    "ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "jfs", "reiserfs", "ntfs3", "fuseblk",
    "exfat", "vfat",
];
/// The types of file systems that do not survive a restart, or that show data which is stored elsewhere.
const TRANSIENT_TYPES: [&str; 13] = [
    "tmpfs",
    "devtmpfs",
    "ramfs",
    "overlay",
    "squashfs",
    "erofs",
    "iso9660",
    "nfsd",
    "fuse.fuse-overlayfs",
    "fuse.gvfsd-fuse",
    "fuse.lxcfs",
    "fuse.portal",
    "fuse.snapfuse",
];
/// The mounts below these directories are the layers of containers, or volumes that a runtime attaches for a while.
const RUNTIME_DIRS: [&str; 5] = [
    "/var/lib/containerd",
    "/var/lib/containers/storage",
    "/var/lib/docker/devicemapper",
    "/var/lib/docker/zfs",
    "/var/lib/kubelet",
];

/// What a mount below a root holds. Without `cross_mounts`, a backup enters only local ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountKind {
    Local,
    /// Data on a file server, or behind FUSE or an automounter.
    Remote,
    /// Nothing that needs a backup.
    Transient,
    Pseudo,
}

impl MountKind {
    pub fn of(point: &Path, fs_type: &str) -> Self {
        let is_runtime = |dir: &&str| point.parent().is_some_and(|parent| parent.starts_with(dir));
        let is_pseudo = |(_, name): &(u64, &[u8])| *name == fs_type.as_bytes() && *name != AUTOFS;
        if PSEUDO_FILE_SYSTEMS.iter().any(is_pseudo) {
            Self::Pseudo
        } else if TRANSIENT_TYPES.contains(&fs_type)
            || RUNTIME_DIRS.iter().any(is_runtime)
            || point.iter().any(|name| name == ".zfs")
        {
            Self::Transient
        } else if LOCAL_TYPES.contains(&fs_type) {
            Self::Local
        } else {
            Self::Remote
        }
    }

    /// The reason for skipping it without `cross_mounts`.
    pub(super) fn left_out(self) -> Option<LeftOut> {
        match self {
            Self::Local => None,
            Self::Remote | Self::Transient => Some(LeftOut::Mount),
            Self::Pseudo => Some(LeftOut::Pseudo),
        }
    }
}

/// The mount points below a root, relative to it.
pub(crate) type MountPoints = HashMap<PathBuf, MountKind>;

/// The content of the kernel's mount table; empty if it cannot be read.
pub(crate) struct MountTable(Vec<u8>);

impl MountTable {
    /// Reads the mount table of this process.
    pub fn read() -> Self {
        let mut lines = Vec::new();
        let file = File::open("/proc/self/mountinfo");
        let read = file.and_then(|file| file.take(MOUNT_TABLE_MAX).read_to_end(&mut lines));
        if let Err(error) = read {
            tracing::warn!(%error, "cannot read the mount table; identifying file systems by device number");
        }
        Self(lines)
    }

    /// Returns the mount points below `dir`, whose path must not contain symbolic links.
    pub fn below(&self, dir: &Path) -> MountPoints {
        let mounts = holdfast_fs::parse_mounts(&self.0);
        mounts
            .filter_map(|mount| {
                let point = mount.point.strip_prefix(dir).ok()?;
                let kind = MountKind::of(&mount.point, &mount.fs_type);
                (!point.as_os_str().is_empty()).then(|| (point.to_owned(), kind))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_below_a_root_are_listed() {
        let table = MountTable(
            b"22 1 0:21 / / rw,relatime shared:1 - btrfs /dev/sda2 rw,subvol=/@\n\
              30 22 0:5 / /srv/a/proc rw - proc proc rw\n\
              31 22 8:1 / /srv/a/my\\040disk rw,noatime shared:7 master:2 - ext4 /dev/sdb1 rw\n\
              32 22 0:44 / /srv/a/auto rw - autofs systemd-1 rw,fd=50\n\
              33 22 0:45 / /srv/ab rw - tmpfs - rw\n\
              34 22 0:46 / /srv/a rw - tmpfs - rw\n\
              damaged\n"
                .to_vec(),
        );
        let expected = [
            ("proc", MountKind::Pseudo),
            ("my disk", MountKind::Local),
            ("auto", MountKind::Remote),
        ];
        let expected = expected.map(|(path, why)| (PathBuf::from(path), why));
        assert_eq!(table.below(Path::new("/srv/a")), expected.into());
        assert_eq!(table.below(Path::new("/srv/a/proc")), MountPoints::new());
        assert_eq!(table.below(Path::new("/")).len(), 5);
    }
}
