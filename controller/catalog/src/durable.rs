//! File operations that survive a power cut: write a temporary file, sync it, rename it, and sync the directory.

use crate::error::{Error, Result};
use std::{
    fs,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

/// Syncs a directory, which makes the creation and removal of its entries durable.
pub fn sync_dir(dir: &Path) -> Result<()> {
    holdfast_fs::sync_dir(dir).map_err(|e| Error::io("sync the directory", dir, e))
}

/// Creates a directory that only the current user can access, and syncs its parent. An existing directory that others
/// can access is restricted too, because it contains host names, paths and wrapped keys. Older Holdfast versions left
/// such directories.
pub fn create_dir(dir: &Path) -> Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|e| Error::io("create the directory", dir, e))?;
    let metadata = fs::metadata(dir).map_err(|e| Error::io("inspect", dir, e))?;
    let mode = metadata.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(dir, fs::Permissions::from_mode(mode & 0o700))
            .map_err(|e| Error::io("restrict the permissions of", dir, e))?;
    }
    parent(dir).map_or(Ok(()), sync_dir)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the directory is synced immediately afterwards"
)]
/// Renames within one file system, durably.
pub fn rename_durably(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|e| Error::io("rename", from, e))?;
    parent(to).map_or(Ok(()), sync_dir)
}

/// Atomically replaces the file at `path` with `bytes`. After a crash it has either the old or the new content.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    holdfast_fs::replace_file(path, bytes, 0o600).map_err(|e| Error::io("write", path, e))
}

/// Reads a file; `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io("read", path, e)),
    }
}

/// Removes a file if it exists. The directory is not synced.
pub fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::io("remove", path, e)),
        _ => Ok(()),
    }
}

fn parent(path: &Path) -> Option<&Path> {
    path.parent().filter(|parent| !parent.as_os_str().is_empty())
}
