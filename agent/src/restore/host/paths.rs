//! Classifies the paths and the mounts of this host.

use holdfast_core::{Result, fault};
use holdfast_fs::MountInfo;
use holdfast_inventory::roles::{HOST_PATHS, matches};
use std::path::Path;

/// The beginnings of the types of file system that other hosts may use too.
const NETWORK_TYPES: [&str; 9] = [
    "nfs", "cifs", "smb", "ceph", "fuse.", "9p", "virtiofs", "gfs", "ocfs",
];

pub(super) fn mounts() -> Result<Vec<MountInfo>> {
    let table = Path::new("/proc/self/mountinfo");
    let mounts = std::fs::read(table).map_err(fault::io_at("read", table))?;
    Ok(holdfast_fs::parse_mounts(&mounts).collect())
}

pub(super) fn is_remote(mount: &MountInfo) -> bool {
    NETWORK_TYPES.iter().any(|start| mount.fs_type.starts_with(start))
}

/// Whether one path is at or below the other. In the names of `pattern`, `*` matches any part.
pub(super) fn is_related(pattern: &Path, path: &Path) -> bool {
    (pattern.iter().zip(path))
        .all(|(pattern, name)| matches(pattern.as_encoded_bytes(), name.as_encoded_bytes()))
}

/// Whether a path belongs to the machine, and not to its applications.
pub(super) fn is_host_path(path: &Path) -> bool {
    let mut patterns = HOST_PATHS.split(' ').map(Path::new);
    patterns.any(|pattern| is_related(pattern, path) && pattern.iter().count() <= path.iter().count())
}
