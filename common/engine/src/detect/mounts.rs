//! The mounts that a process sees, from `/proc/PID/mountinfo` (proc(5)), which every user may read.

use super::bounded;
use holdfast_core::limits::MOUNT_TABLE_MAX;
use std::{collections::BTreeMap, path::PathBuf};

/// Mounts by mount point. Of several mounts at one point, only the last is visible and listed.
pub type Mounts = BTreeMap<PathBuf, Mount>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The device number, and for Btrfs the subvolume.
    pub volume: (String, Option<String>),
    /// The directory of the volume that is mounted.
    pub root: PathBuf,
    pub fs_type: String,
}

/// The mounts of a process, given as a PID or `self`; empty if it has exited.
pub fn mounts_of(process: &str) -> Mounts {
    let table = bounded::bytes(format!("/proc/{process}/mountinfo"), MOUNT_TABLE_MAX);
    let mounts = holdfast_fs::parse_mounts(&table).map(|mount| {
        let subvolume = mount
            .options
            .split(',')
            .find(|option| option.starts_with("subvolid="));
        let volume = (mount.device, subvolume.map(str::to_owned));
        (
            mount.point,
            Mount {
                volume,
                root: mount.root,
                fs_type: mount.fs_type,
            },
        )
    });
    mounts.collect()
}
