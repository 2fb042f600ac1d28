//! The locations of the first controller's files: either a single directory, or the paths that the packaged systemd
//! unit expects.

use holdfast_core::{
    Accounts, Fault, Result,
    fault::{invalid, io},
};
use holdfast_net::durable;
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown},
    path::{Path, PathBuf},
};

/// The directory from which holdfast-controller.service reads its configuration.
pub(crate) const SERVICE_CONFIG_DIR: &str = "/etc/holdfast";
/// The directory that the service may write to.
const SERVICE_STATE_DIR: &str = "/var/lib/holdfast-controller";
/// The account that the service runs as.
pub(crate) const SERVICE_USER: &str = "holdfast";
/// Maximum size of a configuration file that is read.
const CONFIG_MAX: usize = 1 << 20;

/// The directories of a controller.
#[derive(Debug)]
pub(crate) struct Layout {
    pub(crate) config_dir: PathBuf,
    /// The parent of the data and store directories, unless an existing configuration overrides them.
    pub(crate) state_dir: PathBuf,
    pub(crate) identity: PathBuf,
    /// The primary store's directory and site in a new configuration.
    pub(crate) store_dir: PathBuf,
    pub(crate) site: String,
}

impl Layout {
    /// Returns the layout for a configuration in `controller_dir`.
    pub(crate) fn of(controller_dir: &Path) -> Result<Self> {
        let config_dir =
            std::path::absolute(controller_dir).map_err(io("find the controller's directory"))?;
        let state_dir = if config_dir == Path::new(SERVICE_CONFIG_DIR) {
            SERVICE_STATE_DIR.into()
        } else {
            config_dir.clone()
        };
        let mut layout = Self {
            identity: state_dir.join("identity"),
            store_dir: state_dir.join("store"),
            site: "primary".into(),
            config_dir,
            state_dir,
        };
        if layout.config().exists() {
            // An existing configuration is not changed, so the identity must be stored in the directory that it
            // specifies.
            layout.identity = configured_dir(&layout.config(), "identity_dir")
                .unwrap_or_else(|| layout.config_dir.join("identity"));
        }
        Ok(layout)
    }

    /// The path of the configuration file.
    pub(crate) fn config(&self) -> PathBuf {
        self.config_dir.join("controller.toml")
    }

    /// The directory of the catalog.
    pub(crate) fn data_dir(&self) -> PathBuf {
        configured_dir(&self.config(), "data_dir").unwrap_or_else(|| self.state_dir.join("data"))
    }

    /// Whether a controller has already run with this layout.
    pub(crate) fn has_catalog(&self) -> bool {
        let entries = fs::read_dir(self.data_dir()).into_iter().flatten();
        entries
            .flatten()
            .any(|entry| !holdfast_store::is_foreign(&entry.file_name()))
    }

    /// The primary store's directory.
    pub(crate) fn store(&self) -> Result<PathBuf> {
        let config = self.config();
        if !config.exists() {
            return Ok(self.store_dir.clone());
        }
        let path = read_config(&config)
            .and_then(|table| Some(PathBuf::from(table.get("store")?.get(0)?.get("path")?.as_str()?)));
        path.filter(|path| path.is_absolute()).ok_or_else(|| {
            invalid(format!(
                "{} has no [[store]] with an absolute path",
                config.display()
            ))
        })
    }

    /// Makes the service's user the owner of a store that root has just filled.
    pub(crate) fn chown_store_to_service(&self, store: &Path) -> Result<()> {
        if !self.is_for_service() {
            return Ok(());
        }
        let Some((uid, gid)) = service_account()? else {
            return Ok(());
        };
        let failed = || io(format!("make {SERVICE_USER} the owner of {}", store.display()));
        // Change a directory's owner after that of its content, so that the new owner cannot plant symlinks during the
        // walk. The flag marks a directory whose entries have not been queued yet.
        let mut pending = vec![(store.canonicalize().map_err(failed())?, true)];
        while let Some((path, needs_listing)) = pending.pop() {
            if !needs_listing {
                lchown(&path, Some(uid), Some(gid)).map_err(failed())?;
                continue;
            }
            let entries = fs::read_dir(&path).map_err(failed())?;
            pending.push((path, false));
            for entry in entries {
                let entry = entry.map_err(failed())?;
                if !holdfast_store::is_foreign(&entry.file_name()) {
                    pending.push((entry.path(), entry.file_type().map_err(failed())?.is_dir()));
                }
            }
        }
        Ok(())
    }

    /// Makes the service's user the owner of one file, if that user exists.
    pub(crate) fn chown_file_to_service(&self, path: &Path) -> Result<()> {
        let Some((uid, gid)) = service_account()? else {
            return Ok(());
        };
        lchown(path, Some(uid), Some(gid))
            .map_err(io(format!("make {SERVICE_USER} the owner of {}", path.display())))
    }

    /// Whether this is the layout of the packaged systemd unit.
    pub(crate) fn is_for_service(&self) -> bool {
        self.config_dir == Path::new(SERVICE_CONFIG_DIR)
    }

    /// Creates the configuration directory. It is world-readable if the service reads it.
    pub(crate) fn make_config_dir(&self) -> Result<()> {
        let dir = &self.config_dir;
        let is_new = !dir.exists();
        fs::create_dir_all(dir).map_err(io(format!("create {}", dir.display())))?;
        if is_new && self.is_for_service() {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o755))
                .map_err(io(format!("set the mode of {}", dir.display())))?;
        }
        Ok(())
    }

    /// Makes the service's user the owner of the files that it must read and write. Returns whether that user exists.
    /// The unit also assigns the state directory to the user when it first starts.
    pub(crate) fn chown_to_service(&self) -> Result<bool> {
        let Some((uid, gid)) = service_account()? else {
            return Ok(false);
        };
        let failed = |path: &Path| io(format!("make {SERVICE_USER} the owner of {}", path.display()));
        let mut paths = vec![self.identity.clone()];
        for entry in fs::read_dir(&self.identity).map_err(failed(&self.identity))? {
            paths.push(entry.map_err(failed(&self.identity))?.path());
        }
        if self.state_dir.exists() {
            paths.push(self.state_dir.clone());
        }
        for path in paths {
            // Change only files that root has just created. Any other owner is assumed to be deliberate.
            if fs::symlink_metadata(&path).map_err(failed(&path))?.uid() == 0 {
                lchown(&path, Some(uid), Some(gid)).map_err(failed(&path))?;
            }
        }
        Ok(true)
    }
}

/// The UID and GID of the service's user; `None` if the account does not exist.
pub(crate) fn service_account() -> Result<Option<(u32, u32)>> {
    let number = |accounts: &str| {
        let found = Accounts::read(accounts).map_err(io(format!("read {accounts}")))?;
        Ok::<_, Fault>(found.number(SERVICE_USER.as_bytes()))
    };
    Ok(number(Accounts::USERS)?.zip(number(Accounts::GROUPS)?))
}

fn read_config(config: &Path) -> Option<toml::Table> {
    let bytes = durable::read(config, CONFIG_MAX).ok()?;
    std::str::from_utf8(&bytes).ok()?.parse().ok()
}

/// Returns the directory that a configuration file sets as `key`.
fn configured_dir(config: &Path, key: &str) -> Option<PathBuf> {
    let table = read_config(config)?;
    let dir = PathBuf::from(table.get(key)?.as_str()?);
    dir.is_absolute().then_some(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_layout_matches_the_systemd_unit() {
        let layout = Layout {
            config_dir: SERVICE_CONFIG_DIR.into(),
            state_dir: SERVICE_STATE_DIR.into(),
            identity: PathBuf::new(),
            store_dir: PathBuf::new(),
            site: String::new(),
        };
        assert!(layout.is_for_service());
        let unit = include_str!("../../../../../deploy/systemd/holdfast-controller.service");
        let state = SERVICE_STATE_DIR.strip_prefix("/var/lib/").unwrap();
        for line in [
            format!("StateDirectory={state}"),
            format!("User={SERVICE_USER}"),
            format!(
                "ExecStart=/usr/bin/holdfast-controller run --config {}",
                layout.config().display()
            ),
        ] {
            assert!(unit.lines().any(|found| found == line), "{line}");
        }
    }

    #[test]
    fn existing_configuration_determines_the_identity_directory() {
        let dir = tempfile::tempdir().unwrap();
        let identity = || Layout::of(dir.path()).unwrap().identity;
        assert_eq!(identity(), dir.path().join("identity"));
        fs::write(dir.path().join("controller.toml"), "identity_dir = '/srv/keys'").unwrap();
        assert_eq!(identity(), Path::new("/srv/keys"));
        fs::write(dir.path().join("controller.toml"), "mine").unwrap();
        assert_eq!(identity(), dir.path().join("identity"));
    }
}
