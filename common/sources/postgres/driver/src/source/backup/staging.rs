//! A private directory for the files that the server returns during a backup, such as the backup label, until they are
//! in the snapshot.

use holdfast_core::{Fault, Result, fault};
use holdfast_net::durable;
use std::{
    collections::BTreeSet,
    fs,
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::{DirBuilderExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

const STAGING_SUBDIR: &str = "staging";
/// The in-memory directory that is used if the state directory cannot be written. The disk may have filled up by the
/// end of a backup that took hours.
const MEMORY_DIR: &str = "/dev/shm";

/// A private directory below the agent's state directory or in memory. It is removed on drop.
#[derive(Debug)]
pub struct Staging {
    path: PathBuf,
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Anything left behind is removed when the agent next starts.
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove staged files");
        }
    }
}

impl Staging {
    /// Creates a staging directory called `name` that contains `files`.
    pub fn of(state_dir: &Path, name: &str, files: &[(&str, &[u8])]) -> Result<Self> {
        let dir = state_dir.join(STAGING_SUBDIR);
        let created = durable::create_private_dir(&dir).map_err(Fault::from);
        let in_state = created.and_then(|()| Self::create_with_files(dir.join(name), files));
        in_state.or_else(|error| {
            let in_memory = Path::new(MEMORY_DIR).join(format!("{}{name}", memory_prefix(state_dir)?));
            tracing::warn!(%error, path = %in_memory.display(), "staging files in memory");
            Self::create_with_files(in_memory, files)
        })
    }

    fn create_with_files(path: PathBuf, files: &[(&str, &[u8])]) -> Result<Self> {
        remove(&path)?;
        // Creating fails if the directory exists, so one that another user has put there is never used.
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(fault::io_at("create", &path))?;
        let staging = Self { path };
        for (name, bytes) in files {
            durable::create(&staging.path.join(name), bytes, durable::PRIVATE_FILE)?;
        }
        Ok(staging)
    }

    /// Removes the staging directories that earlier agent processes with this state directory left behind.
    pub fn clear(state_dir: &Path) -> Result<()> {
        remove(&state_dir.join(STAGING_SUBDIR))?;
        let (prefix, owner) = (memory_prefix(state_dir)?, rustix::process::geteuid().as_raw());
        for entry in fs::read_dir(MEMORY_DIR).into_iter().flatten().flatten() {
            let is_ours = entry.file_name().as_bytes().starts_with(prefix.as_bytes())
                && entry
                    .metadata()
                    .is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == owner);
            if is_ours {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the names of the staged files.
    pub(super) fn names(&self) -> Result<BTreeSet<Vec<u8>>> {
        let entries = fs::read_dir(&self.path).map_err(fault::io_at("list", &self.path))?;
        let names = entries.map(|entry| entry.map(|entry| entry.file_name().into_vec()));
        names
            .collect::<std::io::Result<_>>()
            .map_err(fault::io_at("list", &self.path))
    }
}

/// Returns the name prefix of the in-memory directories for a state directory. Only one agent owns each state
/// directory.
fn memory_prefix(state_dir: &Path) -> Result<String> {
    let metadata = fs::metadata(state_dir).map_err(fault::io_at("inspect", state_dir))?;
    Ok(format!("holdfast-{:x}-{:x}-", metadata.dev(), metadata.ino()))
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(fault::io_at("remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn staged_files_are_private_and_removed_on_drop() {
        let state = tempfile::tempdir().unwrap();
        let stage = || Staging::of(state.path(), "run", &[("backup_label", b"x")]);
        let staging = stage().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let path = staging.path().to_owned();
        assert_eq!((mode(&path), mode(&path.join("backup_label"))), (0o700, 0o600));
        drop(staging);
        assert!(!path.exists());
        // A process that was killed leaves its directory behind.
        std::mem::forget(stage().unwrap());
        assert!(stage().is_ok());
        fs::create_dir_all(&path).unwrap();
        Staging::clear(state.path()).unwrap();
        assert!(!path.exists());
        Staging::clear(state.path()).unwrap();
    }

    #[test]
    fn memory_is_used_if_the_state_directory_is_unwritable() {
        let state = tempfile::tempdir().unwrap();
        fs::write(state.path().join(STAGING_SUBDIR), b"no directory").unwrap();
        let staging = Staging::of(state.path(), "run", &[("backup_label", b"x")]).unwrap();
        let path = staging.path().to_owned();
        assert!(path.starts_with(MEMORY_DIR));
        assert_eq!(staging.names().unwrap(), [b"backup_label".to_vec()].into());
        std::mem::forget(staging);
        fs::remove_file(state.path().join(STAGING_SUBDIR)).unwrap();
        Staging::clear(state.path()).unwrap();
        assert!(!path.exists());
    }
}
