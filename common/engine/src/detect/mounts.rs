//! The mounts that a process sees, from `/proc/PID/mountinfo` (proc(5)), which every user may read.

use super::bounded;
use crate::selection::unescape_mount_field;
use holdfast_core::limits::MOUNT_TABLE_MAX;
use std::{collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStringExt as _, path::PathBuf};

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
    table
        .split(|byte| *byte == b'\n')
        .filter_map(parse_line)
        .collect()
}

fn parse_line(line: &[u8]) -> Option<(PathBuf, Mount)> {
    let path = |field: &[u8]| PathBuf::from(OsString::from_vec(unescape_mount_field(field)));
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let (device, root, point) = (text(fields.nth(2)?), path(fields.next()?), path(fields.next()?));
    let mut fields = fields.skip_while(|field| *field != b"-");
    let (fs_type, options) = (text(fields.nth(1)?), text(fields.nth(1)?));
    let subvolume = options.split(',').find(|option| option.starts_with("subvolid="));
    let volume = (device, subvolume.map(str::to_owned));
    Some((
        point,
        Mount {
            volume,
            root,
            fs_type,
        },
    ))
}
