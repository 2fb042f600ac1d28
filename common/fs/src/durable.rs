//! The directory sync that completes a durable creation, rename or removal.

use std::{
    fs::{File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

/// Syncs a directory, which makes the creation and removal of its entries durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// The directory that contains `path`; `.` if the path names none.
pub fn parent_dir(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Replaces a file atomically and durably. The umask does not restrict `mode`.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let dir = parent_dir(path);
    let mut file = tempfile::Builder::new()
        .prefix(".")
        .suffix(".tmp")
        .tempfile_in(dir)?;
    if mode != PRIVATE_MODE {
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
    }
    file.as_file_mut().write_all(bytes)?;
    file.as_file().sync_data()?;
    file.persist(path)?;
    sync_dir(dir)
}

/// The mode of a new temporary file. It is not set again, because some file systems refuse that.
const PRIVATE_MODE: u32 = 0o600;
