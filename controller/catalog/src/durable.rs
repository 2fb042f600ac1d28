//! Files that survive a power cut: written aside, synced, renamed, directory synced.

use crate::error::{Error, Result};
use std::{
    fs,
    fs::File,
    io::Write,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

/// Syncs a directory, so that names made or removed in it stay so.
pub fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir)
        .and_then(|file| file.sync_all())
        .map_err(|e| Error::io("sync the directory", dir, e))
}

/// Makes a directory that is this user's alone, and syncs its parent. One that older versions left open to others is closed: what
/// lies in it names hosts and paths, and holds wrapped keys.
pub fn create_dir(dir: &Path) -> Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|e| Error::io("create the directory", dir, e))?;
    let about = fs::metadata(dir).map_err(|e| Error::io("inspect", dir, e))?;
    let mode = about.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(dir, fs::Permissions::from_mode(mode & 0o700))
            .map_err(|e| Error::io("restrict the permissions of", dir, e))?;
    }
    parent(dir).map_or(Ok(()), sync_dir)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the directory is synced right behind it"
)]
/// Renames within one file system, durably.
pub fn rename_durably(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|e| Error::io("rename", from, e))?;
    parent(to).map_or(Ok(()), sync_dir)
}

/// Replaces the file at `path` by `bytes`: either the old or the new content is there after a crash.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let aside = path.with_extension("tmp");
    let mut file = File::create(&aside).map_err(|e| Error::io("create", &aside, e))?;
    file.write_all(bytes).map_err(|e| Error::io("write", &aside, e))?;
    file.sync_data().map_err(|e| Error::io("sync", &aside, e))?;
    rename_durably(&aside, path)
}

/// The file's bytes; none when there is no such file.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io("read", path, e)),
    }
}

/// Removes a file if it is there; its directory is not synced.
pub fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::io("remove", path, e)),
        _ => Ok(()),
    }
}

fn parent(path: &Path) -> Option<&Path> {
    path.parent().filter(|parent| !parent.as_os_str().is_empty())
}
