//! Symlink-safe access to a host's files through open directory handles, directory syncs, and free space.

#![forbid(unsafe_code)]

mod below;
mod disk;
mod durable;
mod mounts;
mod resolved_dir;
mod trust;

pub use below::{open_below, open_dir, open_dir_of_same_mount, open_file};
pub use disk::Disk;
pub use durable::{parent_dir, replace_file, sync_dir};
pub use mounts::{MountInfo, parse_mounts};
pub use resolved_dir::{Named, place_of};
pub use trust::{is_fixed, is_ours, is_ours_alone};

/// The directory that `mkfs` creates at the top of a file system.
pub const LOST_AND_FOUND: &[u8] = b"lost+found";

/// A file that marks a directory with Holdfast's keys or saved files. Backups skip that directory, and restores keep it.
pub const OWN_DIR_MARKER: &str = ".holdfast-keys";
