//! Crash-safe writes and bounded reads of small files, and creation of private directories.

use crate::error::{NetError, Result};
use holdfast_core::text;
use holdfast_fs::{parent_dir, sync_dir};
use std::{
    fs::{self, File, OpenOptions},
    io::{Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};
use zeroize::Zeroizing;

/// Mode of files that hold secrets.
pub const PRIVATE_FILE: u32 = 0o600;
/// Maximum size of a database's password file; enough for the access tokens of managed services.
pub const PASSWORD_MAX: usize = 16 << 10;

/// Replaces a file atomically, so that after a crash it has either the old or the new content. It writes a temporary
/// file in the same directory, calls fdatasync, renames it, and syncs the directory.
///
/// # Errors
/// `Io` or `NoSpace`. The old file is then unchanged, unless only the final directory sync failed.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    holdfast_fs::replace_file(path, bytes, mode).map_err(NetError::file("write", path))
}

/// Creates a file that must not exist yet, and syncs it and its directory.
///
/// # Errors
/// `Conflict` if the file exists. Otherwise `Io` or `NoSpace`, and no file is left behind.
pub fn create(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(NetError::file("create", path))?;
    let written = apply_shared_mode(&file, mode)
        .and_then(|()| file.write_all(bytes))
        .and_then(|()| file.sync_all());
    if let Err(error) = written {
        let _ = fs::remove_file(path);
        return Err(NetError::file("write", path)(error));
    }
    sync_parent(path)
}

/// Sets the mode of a new file if `mode` grants access to group or others, because the process's umask may have removed
/// those bits.
fn apply_shared_mode(file: &File, mode: u32) -> std::io::Result<()> {
    if mode & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(fs::Permissions::from_mode(mode))
}

/// Creates a directory and its ancestors with mode 0700. Syncs the parent of each new directory, and always the parent
/// of `path`.
pub fn create_private_dir(path: &Path) -> Result<()> {
    let parent = parent_dir(path);
    if !parent.exists() {
        create_private_dir(parent)?;
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(NetError::file("create directory", path))?;
    sync_parent(path)
}

/// Reads a whole file of at most `max` bytes.
pub fn read(path: &Path, max: usize) -> Result<Vec<u8>> {
    let file = File::open(path).map_err(NetError::file("open", path))?;
    let mut bytes = Vec::new();
    file.take(max as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(NetError::file("read", path))?;
    if bytes.len() > max {
        return Err(NetError::TooLarge(format!(
            "{} is longer than {max} bytes",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Reads a whole text file of at most `max` bytes, in any supported encoding ([`text::decode`]).
pub fn read_text(path: &Path, max: usize) -> Result<Zeroizing<String>> {
    let bytes = Zeroizing::new(read(path, max)?);
    match text::decode(&bytes) {
        Ok(text) => Ok(Zeroizing::new(text.into_owned())),
        Err(error) => Err(NetError::Invalid(format!("{}: {error}", path.display()))),
    }
}

/// Reads a database's password file, without its line ending.
pub fn read_password(path: &Path) -> Result<Zeroizing<String>> {
    let text = read_text(path, PASSWORD_MAX)?;
    Ok(Zeroizing::new(text.trim_end_matches(['\r', '\n']).into()))
}

fn sync_parent(path: &Path) -> Result<()> {
    let parent = parent_dir(path);
    sync_dir(parent).map_err(NetError::file("sync directory", parent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, HasKind as _};

    #[test]
    fn write_replaces_and_create_refuses() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write(&path, b"one", PRIVATE_FILE).unwrap();
        write(&path, b"two", PRIVATE_FILE).unwrap();
        assert_eq!(read(&path, 3).unwrap(), b"two");
        assert_eq!(read(&path, 2).unwrap_err().kind(), ErrorKind::TooLarge);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(
            create(&path, b"three", PRIVATE_FILE).unwrap_err().kind(),
            ErrorKind::Conflict
        );
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "no temporary file is left"
        );
        let missing = dir.path().join("none/file");
        assert_eq!(
            write(&missing, b"", PRIVATE_FILE).unwrap_err().kind(),
            ErrorKind::NotFound
        );
    }
}
