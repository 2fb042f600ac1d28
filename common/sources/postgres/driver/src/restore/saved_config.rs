//! Saves and reads server configuration that is outside the data directory, such as Debian's in `/etc/postgresql`.
//!
//! The agent stores these files next to the backup label:
//! - `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf`, each with its includes expanded
//! - TLS files from the same directory, as `SETTING.pem`
//! - `configuration.json`, which records the original paths

use super::{BACKUP, plan::owner_view::OwnerView};
use crate::restore::error::PostgresError;
use holdfast_core::limits::PG_SETTINGS_MAX;
use holdfast_postgres::{ConfigFiles as _, ConfigSyntax, FlatConfig, SettingsFile};
use holdfast_process::RunAs;
use holdfast_restore::{BlobOpener, Result, Snapshot};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

const INDEX_FILE: &str = "configuration.json";
/// Maximum number of unreadable files that are listed, and maximum number of characters per entry.
const UNREAD_LISTED_MAX: usize = 10;
const UNREAD_LEN_MAX: usize = 500;
pub(super) const MAIN_CONF: &str = "postgresql.conf";
/// Each setting that names a file, with the name under which the file is saved and its syntax. TLS files have no
/// syntax.
pub(super) const FILE_SETTINGS: [(&str, &str, Option<ConfigSyntax>); 8] = [
    ("config_file", MAIN_CONF, Some(ConfigSyntax::Settings)),
    ("hba_file", "pg_hba.conf", Some(ConfigSyntax::Access)),
    ("ident_file", "pg_ident.conf", Some(ConfigSyntax::Access)),
    ("ssl_cert_file", "ssl_cert_file.pem", None),
    ("ssl_key_file", "ssl_key_file.pem", None),
    ("ssl_ca_file", "ssl_ca_file.pem", None),
    ("ssl_crl_file", "ssl_crl_file.pem", None),
    ("ssl_dh_params_file", "ssl_dh_params_file.pem", None),
];
/// Settings that would make a restored copy write to the original server's locations.
pub(super) const LOCATION_SETTINGS: [&str; 3] =
    ["data_directory", "external_pid_file", "stats_temp_directory"];

/// The paths of a server's configuration files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConfigPaths {
    /// The server's data directory.
    pub data_directory: PathBuf,
    /// The value of each setting in [`ConfigPaths::settings`], by the setting's name.
    pub files: BTreeMap<String, PathBuf>,
}

impl ConfigPaths {
    /// The settings to query from the server.
    pub fn settings() -> impl Iterator<Item = &'static str> {
        FILE_SETTINGS.into_iter().map(|(setting, ..)| setting)
    }
}

/// A server's configuration files. Not `Debug`: they may hold passwords and keys.
#[derive(Serialize, Deserialize)]
pub struct SavedConfig {
    pub(super) paths: ConfigPaths,
    /// Files that could not be read, each with the reason.
    pub unread: Vec<String>,
    #[serde(skip)]
    pub(super) contents: BTreeMap<&'static str, Vec<u8>>,
}

impl SavedConfig {
    /// Whether a snapshot has the complete configuration of a cluster that was in `dir`.
    pub(crate) fn is_complete_for(opener: &mut BlobOpener, snapshot: &Snapshot, dir: &Path) -> Result<bool> {
        let saved = Self::read(opener, snapshot)?;
        Ok(saved.is_some_and(|saved| saved.paths.data_directory == dir && saved.unread.is_empty()))
    }

    /// Reads the configuration files that are regular files and that the cluster's owner may read. Returns `None` if
    /// the data directory contains all that a restored copy needs. Blocking.
    pub fn collect(paths: ConfigPaths, owner: RunAs) -> Option<Self> {
        let (view, data) = (OwnerView::of(owner), &paths.data_directory);
        let config_dir = paths.files.get("config_file")?.parent()?;
        let (mut contents, mut unread, mut must_be_saved) = (BTreeMap::new(), Vec::new(), false);
        for (setting, name, syntax) in FILE_SETTINGS {
            let Some(path) = paths.files.get(setting).filter(|path| path.is_absolute()) else {
                continue;
            };
            if let Some(syntax) = syntax {
                let flat = FlatConfig::read(path, syntax, &view);
                must_be_saved |= *path != data.join(name)
                    || flat.has_absolute_path
                    || flat.files.iter().any(|file| !is_below(file, data));
                unread.extend(flat.unread);
                if !flat.files.is_empty() {
                    contents.insert(name, flat.text);
                }
            } else if is_below(path, config_dir) {
                // Only TLS files in the configuration directory are saved. Those in other directories belong to the
                // host and are shared with other services.
                must_be_saved = true;
                match view.read(path) {
                    Ok(bytes) => drop(contents.insert(name, bytes)),
                    Err(error) => unread.push(format!("{}: {error}", path.display())),
                }
            }
        }
        // A restored copy must not keep settings that point to the original's locations, so they also require saving.
        if let Some(Ok(main)) = contents.get(MAIN_CONF).map(|text| SettingsFile::parse(text)) {
            let mut names = LOCATION_SETTINGS.into_iter().chain(["hba_file", "ident_file"]);
            must_be_saved |= names.any(|name| main.get(name).is_some());
        }
        let unread = unread
            .iter()
            .take(UNREAD_LISTED_MAX)
            .map(|text| text.chars().take(UNREAD_LEN_MAX).collect())
            .collect();
        must_be_saved.then_some(Self {
            paths,
            unread,
            contents,
        })
    }

    /// Describes a server whose files cannot be read. `contents` holds generated substitutes for some of the `unread`
    /// files.
    pub fn generated(
        paths: ConfigPaths,
        mut unread: Vec<String>,
        contents: BTreeMap<&'static str, Vec<u8>>,
    ) -> Self {
        unread.truncate(UNREAD_LISTED_MAX);
        Self {
            paths,
            unread,
            contents,
        }
    }

    /// Whether `postgresql.conf` has a command, a connection string or an extension's setting, which can hold a password.
    pub(super) fn may_have_secrets(&self) -> bool {
        let Some(Ok(main)) = self.contents.get(MAIN_CONF).map(|text| SettingsFile::parse(text)) else {
            return true;
        };
        let is_harmless = |name: &str| {
            ["pg_stat_statements.", "auto_explain."]
                .iter()
                .any(|start| name.starts_with(start))
        };
        main.names().any(|name| {
            ["_command", "conninfo", "."]
                .iter()
                .any(|part| name.contains(part))
                && !is_harmless(&name)
        })
    }

    /// The files for the snapshot, by name.
    pub fn into_files(mut self) -> serde_json::Result<BTreeMap<&'static str, Vec<u8>>> {
        self.contents
            .insert(INDEX_FILE, serde_json::to_vec_pretty(&self)?);
        Ok(self.contents)
    }

    /// Reads the saved configuration from a snapshot, if it has one.
    pub(super) fn read(opener: &mut BlobOpener, snapshot: &Snapshot) -> Result<Option<Self>> {
        let mut file =
            |name: &str| snapshot.read_small(opener, format!("{BACKUP}/{name}").as_bytes(), PG_SETTINGS_MAX);
        let Some(index) = file(INDEX_FILE)? else {
            return Ok(None);
        };
        let mut this: Self = serde_json::from_slice(&index)
            .map_err(|error| PostgresError::bad(format!("its {INDEX_FILE}: {error}")))?;
        for (_, name, _) in FILE_SETTINGS {
            this.contents.extend(file(name)?.map(|bytes| (name, bytes)));
        }
        Ok(Some(this))
    }
}

/// Whether `path` is inside `dir`, after resolving symlinks.
fn is_below(path: &Path, dir: &Path) -> bool {
    matches!((path.canonicalize(), dir.canonicalize()), (Ok(path), Ok(dir)) if path.starts_with(&dir))
}
