//! Finds the local file systems that hold data, as opposed to the operating system or Holdfast's own files.

use super::{
    Scan,
    mounts::{Mount, Mounts, mounts_of},
    process::SCRATCH_MARKER,
};
use crate::selection::MountKind;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Mounts at or below these directories belong to the operating system or to a container runtime.
const SYSTEM_DIRS: [&str; 21] = [
    "/boot",
    "/efi",
    "/usr",
    "/nix",
    "/snap",
    "/swap",
    "/.snapshots",
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/cache",
    "/var/log",
    "/var/snap",
    "/var/lib/snapd",
    "/var/lib/kubelet",
    "/var/lib/containerd",
    "/var/lib/docker/zfs",
    "/var/lib/docker/btrfs",
    "/var/lib/docker/devicemapper",
    "/var/lib/containers/storage",
];
/// These mounts are not data file systems, but those below them can be.
const SYSTEM_MOUNTS: [&str; 3] = ["/", "/tmp", "/var/tmp"];
/// The entries that identify a store, a controller's data and identity directories, and a scratch directory.
const OWN_MARKERS: [&[&str]; 4] = [
    &["holdfast-store.toml"],
    &["raft", "catalog", "snapshots"],
    &["issuing-ca.pem", "controller.pem"],
    &[SCRATCH_MARKER],
];
/// Maximum number of directory entries that one search for files reads.
const ENTRIES_MAX: usize = 4096;

/// A mounted data file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSystem {
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// Its type, such as `ext4`.
    pub fs_type: String,
}

/// Finds the data file systems that contain a file outside stores and `own_dirs`, ordered by mount point.
pub fn file_systems(own_dirs: &[PathBuf]) -> Scan<FileSystem> {
    let mut scan = Scan::new();
    let mounts = Arc::new(mounts_of("self"));
    if mounts.is_empty() {
        scan.add_gap("cannot read the mount table".into());
    }
    for (point, mount) in mounts
        .iter()
        .filter(|(point, mount)| is_data(point, mount, &mounts))
    {
        let found = FileSystem {
            mount_point: point.clone(),
            fs_type: mount.fs_type.clone(),
        };
        let (mounts, own_dirs) = (Arc::clone(&mounts), own_dirs.to_vec());
        scan.inspect(&point.to_string_lossy(), move || {
            let point = &found.mount_point;
            let mut is_own = |path: &Path| own_dirs.iter().any(|dir| path.starts_with(dir));
            let has_data = point.is_dir()
                && !point.ancestors().any(has_own_marker)
                && has_other_files(point, &mounts, &mut is_own);
            Ok(has_data.then_some(found))
        });
    }
    scan
}

fn is_data(point: &Path, mount: &Mount, mounts: &Mounts) -> bool {
    let is_in_system_dir = |point: &Path| SYSTEM_DIRS.iter().any(|dir| point.starts_with(dir));
    // A bind mount shows files that another mount also shows. The agent's own sandbox creates several.
    let is_shown_by = |(other_point, other): (&PathBuf, &Mount)| {
        other.volume == mount.volume
            && mount.root.starts_with(&other.root)
            && (other.root != mount.root || other_point.as_path() < point)
            && !is_in_system_dir(other_point)
    };
    // Other file systems are never accessed.
    MountKind::of(point, &mount.fs_type) == MountKind::Local
        && !SYSTEM_MOUNTS.iter().any(|system| point == Path::new(system))
        && !is_in_system_dir(point)
        && !mounts.iter().any(is_shown_by)
}

fn has_own_marker(dir: &Path) -> bool {
    let exists = |name: &&str| dir.join(name).symlink_metadata().is_ok();
    OWN_MARKERS.iter().any(|names| names.iter().all(exists))
}

/// Whether there is a regular file below `dir`, apart from other mounts, Holdfast's own directories and the paths for
/// which `is_known` holds. Also true if that cannot be ruled out.
pub fn has_other_files(dir: &Path, mounts: &Mounts, is_known: &mut dyn FnMut(&Path) -> bool) -> bool {
    let mut pending = Vec::from_iter((!is_known(dir)).then(|| dir.to_owned()));
    let mut count = 0;
    while let Some(dir) = pending.pop() {
        if has_own_marker(&dir) {
            continue;
        }
        let Ok(entries) = dir.read_dir() else {
            return true;
        };
        for entry in entries {
            count += 1;
            let Some(entry) = entry.ok().filter(|_| count <= ENTRIES_MAX) else {
                return true;
            };
            let path = entry.path();
            if path.ends_with("lost+found") || mounts.contains_key(&path) || is_known(&path) {
                continue;
            }
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => pending.push(path),
                Ok(kind) if !kind.is_file() => {}
                _ => return true,
            }
        }
    }
    false
}
