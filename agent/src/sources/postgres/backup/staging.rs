//! A private directory for what a server says during a backup, until it is in the snapshot.

use crate::error::{AgentError, Result};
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

const DIR: &str = "staging";
/// In memory, where the state takes nothing: its disk may be full when a backup of hours comes to its end.
const MEMORY: &str = "/dev/shm";

/// A directory that nobody else enters, below the agent's state or in memory; it goes with the value.
#[derive(Debug)]
pub struct Staging {
    path: PathBuf,
}

impl Drop for Staging {
    fn drop(&mut self) {
        // What is left behind goes when the agent starts next.
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove staged files");
        }
    }
}

impl Staging {
    /// A new one of that name, which holds these files.
    ///
    /// # Errors
    /// When it cannot be made, neither here nor there.
    pub fn of(state: &Path, name: &str, files: &[(&str, &[u8])]) -> Result<Self> {
        let dir = state.join(DIR);
        let made = durable::create_private_dir(&dir).map_err(AgentError::from);
        let in_state = made.and_then(|()| Self::fill(dir.join(name), files));
        in_state.or_else(|error| {
            let in_memory = Path::new(MEMORY).join(format!("{}{name}", prefix(state)?));
            tracing::warn!(%error, path = %in_memory.display(), "staging files in memory");
            Self::fill(in_memory, files)
        })
    }

    fn fill(path: PathBuf, files: &[(&str, &[u8])]) -> Result<Self> {
        remove(&path)?;
        // Not one that somebody else has put there.
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(AgentError::io("create", &path))?;
        let staging = Self { path };
        for (name, bytes) in files {
            durable::create(&staging.path.join(name), bytes, durable::PRIVATE_FILE)?;
        }
        Ok(staging)
    }

    /// Removes what earlier processes of the agent with that state left behind.
    ///
    /// # Errors
    /// When it cannot be removed.
    pub fn clear(state: &Path) -> Result<()> {
        remove(&state.join(DIR))?;
        let (prefix, owner) = (prefix(state)?, rustix::process::geteuid().as_raw());
        for entry in fs::read_dir(MEMORY).into_iter().flatten().flatten() {
            let is_ours = entry.file_name().as_bytes().starts_with(prefix.as_bytes())
                && entry
                    .metadata()
                    .is_ok_and(|about| about.is_dir() && about.uid() == owner);
            if is_ours {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What was put there.
    ///
    /// # Errors
    /// When it cannot be listed.
    pub(super) fn names(&self) -> Result<BTreeSet<Vec<u8>>> {
        let entries = fs::read_dir(&self.path).map_err(AgentError::io("list", &self.path))?;
        let names = entries.map(|entry| entry.map(|entry| entry.file_name().into_vec()));
        names
            .collect::<std::io::Result<_>>()
            .map_err(AgentError::io("list", &self.path))
    }
}

/// How names in memory begin that belong to a state, of which only one agent is the owner.
fn prefix(state: &Path) -> Result<String> {
    let about = fs::metadata(state).map_err(AgentError::io("inspect", state))?;
    Ok(format!("holdfast-{:x}-{:x}-", about.dev(), about.ino()))
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(AgentError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn what_is_staged_is_private_and_goes_with_its_owner() {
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
    fn where_the_state_takes_nothing_memory_does() {
        let state = tempfile::tempdir().unwrap();
        fs::write(state.path().join(DIR), b"no directory").unwrap();
        let staging = Staging::of(state.path(), "run", &[("backup_label", b"x")]).unwrap();
        let path = staging.path().to_owned();
        assert!(path.starts_with(MEMORY));
        assert_eq!(staging.names().unwrap(), [b"backup_label".to_vec()].into());
        std::mem::forget(staging);
        fs::remove_file(state.path().join(DIR)).unwrap();
        Staging::clear(state.path()).unwrap();
        assert!(!path.exists());
    }
}
