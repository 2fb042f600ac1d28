//! Returns a cluster to its original directories and its own service, for the recovery of a lost host.

use super::{
    Backup, SavedConfig,
    plan::{owner, owner_view::OwnerView},
    programs,
    saved_config::{FILE_SETTINGS, MAIN_CONF},
    tablespace_targets,
};
use holdfast_core::{Result, fault};
use holdfast_engine::setup::server::{ServerSetup, Settings, SettingsFile};
use holdfast_postgres::{ConfigSyntax, FlatConfig};
use holdfast_process::{Network, RunAs};
use holdfast_restore::{BlobOpener, Owners, RestoreError, Snapshot, client::Place};
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

/// How long the checkpoint of a shutdown may take, in seconds.
const STOP_TIMEOUT: &str = "3600";

/// The directories and configuration files of the cluster that was in `dir`.
pub(crate) fn place(
    snapshot: &Snapshot,
    opener: &mut BlobOpener,
    dir: Option<String>,
) -> Result<Place, RestoreError> {
    let (Some(backup), Some(dir)) = (Backup::read(opener, snapshot)?, dir) else {
        return Err(RestoreError::Invalid(
            "its backup does not record the data directory",
        ));
    };
    if backup.is_of_standby {
        return Err(RestoreError::Invalid(
            "it was a standby, so rebuild it from its primary",
        ));
    }
    let mut place = Place::new(dir.into());
    let tablespaces = tablespace_targets(&backup, &[])?;
    place
        .other_dirs
        .extend(tablespaces.into_iter().map(|tablespace| tablespace.dir));
    if let Some(saved) = SavedConfig::read(opener, snapshot)? {
        if !saved.unread.is_empty() {
            return Err(RestoreError::Invalid(
                "its backup lacks configuration files of the server",
            ));
        }
        place
            .settings
            .extend(external_files(&saved).map(|(_, path, _)| path.clone()));
    }
    Ok(place)
}

/// The name, original path and content of each saved file, if the service reads them from outside the data directory.
fn external_files(saved: &SavedConfig) -> impl Iterator<Item = (&'static str, &PathBuf, &Vec<u8>)> {
    let external = |setting| {
        (saved.paths.files.get(setting)).filter(|path| !path.starts_with(&saved.paths.data_directory))
    };
    FILE_SETTINGS.into_iter().filter_map(move |(setting, name, _)| {
        external("config_file")?;
        Some((name, external(setting)?, saved.contents.get(name)?))
    })
}

/// The service of a PostgreSQL package.
pub(crate) struct PackagedService;

impl ServerSetup for PackagedService {
    fn settings(
        &self,
        snapshot: &Snapshot,
        opener: &mut BlobOpener,
        is_restored: &dyn Fn(&Path) -> bool,
    ) -> Result<Settings> {
        let Some(saved) = SavedConfig::read(opener, snapshot)? else {
            return Ok(Settings::default());
        };
        let owner = owner::of(snapshot, Owners::ByName)?.0.run_as();
        let present = SavedConfig::collect(saved.paths.clone(), owner)
            .map(|found| found.contents)
            .unwrap_or_default();
        let started_at = snapshot.root().clear.started_at;
        let is_newer = |name: &str, path: &Path| {
            let syntax = if name == MAIN_CONF {
                ConfigSyntax::Settings
            } else {
                ConfigSyntax::Access
            };
            let flat = FlatConfig::read(path, syntax, &OwnerView::of(owner));
            let mut times = flat
                .files
                .iter()
                .filter_map(|file| file.metadata().ok()?.modified().ok());
            flat.unread.is_empty() && times.any(|time| time > UNIX_EPOCH + Duration::from_millis(started_at))
        };
        // A file source may have the edits that followed the base backup.
        let changed = external_files(&saved).filter(|(name, path, content)| {
            present.get(name) != Some(*content) && !(is_restored(path) && is_newer(name, path))
        });
        let files = Vec::from_iter(changed.map(|(name, path, content)| SettingsFile {
            path: path.clone(),
            content: content.clone(),
            // Debian's client programs read the port from `postgresql.conf`.
            mode: if name == MAIN_CONF && !saved.may_have_secrets() {
                0o644
            } else {
                0o600
            },
            uid: owner.uid,
            gid: owner.gid,
        }));
        let note =
            "the configuration is that of the base backup, with included files merged into the main ones";
        Ok(Settings {
            note: (!files.is_empty()).then(|| note.into()),
            files,
        })
    }

    fn units(&self, dir: &Path) -> Vec<String> {
        let listing = Command::new("pg_lsclusters").arg("--no-header").output();
        units_of(
            dir,
            &String::from_utf8_lossy(&listing.map(|output| output.stdout).unwrap_or_default()),
        )
    }

    fn separate_dir(&self) -> Option<&'static str> {
        Some("pg_wal")
    }

    fn stop(&self, dir: &Path) -> Result<()> {
        let Some(server) = crate::detect::postgres()
            .found
            .into_iter()
            .find(|server| server.data_dir == dir)
        else {
            return Ok(());
        };
        let owner = RunAs {
            uid: server.owner.uid,
            gid: server.owner.gid,
        };
        let program = programs(server.version, owner).unwrap_or_default().join("pg_ctl");
        let mut command = owner.command(&program, Network::Shared);
        command
            .args(["stop", "--mode=fast", "--timeout", STOP_TIMEOUT, "-D"])
            .arg(dir)
            .current_dir("/");
        let output = command.output().map_err(fault::io_at("run", &program))?;
        if output.status.success() {
            return Ok(());
        }
        Err(fault::conflict(format!(
            "the server in {} did not stop: {}",
            dir.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        )))
    }
}

/// Debian's `listing` has the version, name, port, status, owner and data directory of each cluster. RPMs have one
/// directory for each unit.
fn units_of(dir: &Path, listing: &str) -> Vec<String> {
    let debian = listing
        .lines()
        .filter_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
            [version, name, _, _, _, data, ..] if Path::new(data) == dir => {
                Some(format!("postgresql@{version}-{name}.service"))
            }
            _ => None,
        });
    let rpm = match dir.strip_prefix("/var/lib/pgsql").ok().and_then(Path::to_str) {
        Some("data") => Some("postgresql.service".to_owned()),
        rest => rest.and_then(|rest| Some(format!("postgresql-{}.service", rest.strip_suffix("/data")?))),
    };
    debian.chain(rpm).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_follows_from_the_data_directory() {
        let listing = "15 main 5432 online postgres /var/lib/postgresql/15/main log\n16 shop 5433 down postgres /srv/pg log\n";
        for (dir, unit) in [
            ("/srv/pg", "postgresql@16-shop.service"),
            ("/var/lib/pgsql/data", "postgresql.service"),
            ("/var/lib/pgsql/17/data", "postgresql-17.service"),
            ("/srv/other", ""),
        ] {
            assert_eq!(units_of(Path::new(dir), listing).concat(), unit);
        }
    }
}
