//! Lists the names in a directory. A directory whose names do not all fit in memory is listed in several passes.

use crate::engine::{shared::Shared, state::tree::Directory};
use holdfast_core::Names;
use rustix::fs::{Dir, FileType};
use std::{
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    sync::atomic::Ordering,
};

/// The bytes of names that a directory may always hold, so that it can make progress.
const NAME_BYTES_MIN: usize = 128 * 1024;
/// A worker reuses its name buffer for the next directory if it is no larger than this.
const REUSED_BUFFER_MAX: usize = 512 * 1024;

/// Tag of a name whose file type the listing did not report.
pub(super) const KIND_UNKNOWN: u8 = 0;
/// Tag of a directory.
pub(super) const IS_DIR: u8 = 1;
/// Tag of any other file type.
pub(super) const NOT_DIR: u8 = 2;

/// Reads the names that sort after `after`, in order, as many as the memory limit allows.
pub(super) fn read_names(
    shared: &Shared,
    directory: &Directory,
    dir: &OwnedFd,
    after: Option<&[u8]>,
    names: &mut Names,
) -> rustix::io::Result<()> {
    let used = shared.name_memory.0.load(Ordering::Relaxed);
    let available = shared.settings.width.names_held.saturating_sub(used);
    names.begin((available / 2).max(shared.settings.width.names_held.min(NAME_BYTES_MIN)));
    for item in Dir::read_from(dir)? {
        let item = item?;
        let name = item.file_name().to_bytes();
        if matches!(name, b"." | b"..") || after.is_some_and(|after| name <= after) {
            continue;
        }
        let tag = match item.file_type() {
            FileType::Unknown => KIND_UNKNOWN,
            FileType::Directory => IS_DIR,
            _ => NOT_DIR,
        };
        if !names.push(name, tag) {
            let path = directory.path().join(OsStr::from_bytes(name));
            directory.report_omitted(shared, &path, "its name is too long");
        }
    }
    names.finish();
    Ok(())
}

/// Returns the buffer for reuse by the next directory, or an empty one if it is too large.
pub(super) fn reusable_buffer(names: Names) -> Names {
    if names.capacity() <= REUSED_BUFFER_MAX {
        names
    } else {
        Names::default()
    }
}
