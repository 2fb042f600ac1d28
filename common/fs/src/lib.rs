//! Symlink-safe access to a host's files through open directory handles, and directory syncs.

#![forbid(unsafe_code)]

mod below;
mod durable;
mod mounts;
mod resolved_dir;
mod trust;

pub use below::{open_below, open_dir, open_dir_of_same_mount, open_file};
pub use durable::{parent_dir, replace_file, sync_dir};
pub use mounts::{MountInfo, parse_mounts};
pub use resolved_dir::{Named, place_of};
pub use trust::{is_fixed, is_ours, is_ours_alone};

/// The directory that `mkfs` creates at the top of a file system.
pub const LOST_AND_FOUND: &[u8] = b"lost+found";
