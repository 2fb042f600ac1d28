//! Checks that this host provides what the backed-up settings require: TLS files, directories and preloaded
//! libraries.

use super::{owner, owner_view::OwnerView};
use crate::restore::{
    Backup, DATA, SavedConfig,
    error::PostgresError,
    programs,
    saved_config::{FILE_SETTINGS, MAIN_CONF},
};
use holdfast_core::limits::PG_SETTINGS_MAX;
use holdfast_postgres::{ConfigFiles, ConfigSyntax, FlatConfig, SettingsFile, is_on};
use holdfast_process::RunAs;
use holdfast_restore::{BlobOpener, RestoreError, RestoreOptions, Result, Snapshot};
use std::{
    cell::RefCell,
    ffi::OsString,
    fmt, io,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::{Path, PathBuf},
};

const AUTO_CONF: &str = "postgresql.auto.conf";
pub(crate) const PRELOAD: &str = "shared_preload_libraries";
const SOCKET_DIRECTORIES: &str = "unix_socket_directories";
const LOG_DIRECTORY: &str = "log_directory";
/// Maximum number of entries that are checked in a comma-separated setting.
const LIST_ENTRIES_MAX: usize = 64;
/// Where installations keep their libraries, relative to the parent of `bin`.
const LIBRARY_DIRS: [&str; 5] = ["lib", "lib/postgresql", "lib/pgsql", "lib64", "lib64/pgsql"];

/// A file or directory without which the server does not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingFile {
    /// The setting that names it.
    pub setting: &'static str,
    /// Its path or name, as in the setting.
    pub path: PathBuf,
}

impl fmt::Display for MissingFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = holdfast_restore::shown(self.path.as_os_str().as_bytes());
        write!(f, "{path} ({})", self.setting)
    }
}

/// The files that the backed-up settings name, but that neither the snapshot nor this host provides.
pub async fn missing_files(snapshot: &Snapshot, backup: &Backup) -> Result<Vec<MissingFile>> {
    let (this, major) = (snapshot.clone(), backup.manifest.version);
    snapshot
        .reader()
        .blocking(move |opener| find_missing_files(opener, &this, major))
        .await
}

/// Describes why PostgreSQL would not start, and the remedy. Returns `None` if no file is missing.
pub fn describe_missing(files: &[MissingFile]) -> Option<String> {
    let names: Vec<String> = files.iter().map(ToString::to_string).collect();
    (!names.is_empty()).then(|| {
        format!(
            "PostgreSQL would not start with the backed-up settings, because its user cannot access {} on this host; \
             install or create what is missing",
            names.join(", ")
        )
    })
}

/// The server's settings, as they were backed up. `auto` is `postgresql.auto.conf`, which overrides `main`,
/// `postgresql.conf`.
pub(crate) struct BackedUpSettings {
    auto: SettingsFile,
    main: SettingsFile,
    /// The names of the files that were saved from outside the data directory.
    pub saved: Vec<String>,
}

impl BackedUpSettings {
    pub fn read(opener: &mut BlobOpener, snapshot: &Snapshot) -> Result<Self> {
        let saved = SavedConfig::read(opener, snapshot)?
            .map(|saved| saved.contents)
            .unwrap_or_default();
        let auto = snapshot.read_small(opener, format!("{DATA}/{AUTO_CONF}").as_bytes(), PG_SETTINGS_MAX)?;
        let main = saved.get(MAIN_CONF).cloned().unwrap_or_else(|| {
            let files = SnapshotFiles {
                snapshot,
                opener: RefCell::new(&mut *opener),
            };
            FlatConfig::read(&Path::new(DATA).join(MAIN_CONF), ConfigSyntax::Settings, &files).text
        });
        let parse = |text: &[u8]| {
            SettingsFile::parse(text).map_err(|source| PostgresError::file("its settings", source))
        };
        Ok(Self {
            auto: parse(&auto.unwrap_or_default())?,
            main: parse(&main)?,
            saved: saved.keys().map(ToString::to_string).collect(),
        })
    }

    pub fn value(&self, name: &str) -> Option<String> {
        self.auto.get(name).or_else(|| self.main.get(name))
    }
}

fn find_missing_files(opener: &mut BlobOpener, snapshot: &Snapshot, major: u32) -> Result<Vec<MissingFile>> {
    let settings = BackedUpSettings::read(opener, snapshot)?;
    let owner = owner::of(snapshot, RestoreOptions::default().owners)?.0.run_as();
    missing_with(opener, snapshot, (major, owner), &settings.saved, &|name| {
        settings.value(name)
    })
}

/// The missing files of a server with these settings. `saved` is as in [`BackedUpSettings`].
pub(crate) fn missing_with(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    (major, owner): (u32, RunAs),
    saved: &[String],
    setting_value: SettingLookup<'_>,
) -> Result<Vec<MissingFile>> {
    let mut missing = Vec::new();
    let uses_tls = setting_value("ssl").is_some_and(|text| is_on(&text));
    for (setting, name, syntax) in FILE_SETTINGS {
        // Check only the TLS files that the backup did not save. The other files have a configuration syntax.
        let is_tls_file = syntax.is_none();
        let is_saved = saved.iter().any(|saved| saved == name);
        if !uses_tls || !is_tls_file || is_saved {
            continue;
        }
        let path = PathBuf::from(setting_value(setting).unwrap_or_else(|| default_file(setting).into()));
        let is_present = if path.is_absolute() {
            OwnerView::of(owner).open(&path).is_ok()
        } else if path.as_os_str().is_empty() || path.starts_with("..") {
            // The setting is unused, or the path is outside the data directory, whose new location is not known here.
            true
        } else {
            match snapshot.lookup_blocking(opener, &normalized(&Path::new(DATA).join(&path))) {
                Err(RestoreError::NoSuchPath(_)) => false,
                found => found.map(|_| true)?,
            }
        };
        if !is_present {
            missing.push(MissingFile { setting, path });
        }
    }
    missing.extend(missing_directories(setting_value, &OwnerView::of(owner)));
    if let Some(names) = setting_value(PRELOAD).filter(|names| !names.is_empty())
        && let Some(libdir) = programs(major, owner).and_then(|bin| library_dir(&bin))
    {
        let search_path = setting_value("dynamic_library_path").unwrap_or_else(|| "$libdir".into());
        missing.extend(missing_libraries(&names, &search_path, &libdir));
    }
    Ok(missing)
}

/// Looks up the value of a setting by its name.
type SettingLookup<'s> = &'s dyn Fn(&str) -> Option<String>;

/// The socket and log directories outside the data directory to which the server's user cannot write.
fn missing_directories(setting_value: SettingLookup<'_>, owner: &OwnerView) -> Vec<MissingFile> {
    let mut missing = Vec::new();
    for path in socket_directories(setting_value) {
        if !owner.can_write_in(&path) {
            let setting = SOCKET_DIRECTORIES;
            missing.push(MissingFile { setting, path });
        }
    }
    if let Some(path) = setting_value(LOG_DIRECTORY).map(PathBuf::from)
        && setting_value("logging_collector").is_some_and(|text| is_on(&text))
    {
        // The server creates only the last component.
        let must_be_writable = match path.parent() {
            Some(parent) if !path.exists() => parent,
            _ => path.as_path(),
        };
        if path.is_absolute() && !owner.can_write_in(must_be_writable) {
            let setting = LOG_DIRECTORY;
            missing.push(MissingFile { setting, path });
        }
    }
    missing
}

pub(crate) fn socket_directories(setting_value: SettingLookup<'_>) -> Vec<PathBuf> {
    let list = setting_value(SOCKET_DIRECTORIES).unwrap_or_default();
    let dirs = list_entries(&list).map(PathBuf::from);
    dirs.filter(|dir| dir.is_absolute()).collect()
}

fn default_file(setting: &str) -> &'static str {
    match setting {
        "ssl_cert_file" => "server.crt",
        "ssl_key_file" => "server.key",
        _ => "",
    }
}

/// The server's `$libdir`, which always contains PL/pgSQL. `None` for an unknown layout.
pub(crate) fn library_dir(bin: &Path) -> Option<PathBuf> {
    let program = bin.join("postgres").canonicalize().ok()?;
    let prefix = program.parent()?.parent()?;
    let mut dirs = LIBRARY_DIRS.iter().map(|dir| prefix.join(dir));
    dirs.find(|dir| dir.join("plpgsql.so").is_file())
}

/// The entries of a comma-separated setting, such as a list of libraries or of socket directories.
pub(crate) fn list_entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .take(LIST_ENTRIES_MAX)
        .map(|name| name.trim().trim_matches('"'))
        .filter(|name| !name.is_empty())
}

fn missing_libraries(names: &str, search_path: &str, libdir: &Path) -> Vec<MissingFile> {
    let is_installed = |path: &str| {
        let path = path.replacen("$libdir", &libdir.to_string_lossy(), 1);
        // A relative path is in the data directory, which is not examined.
        !path.starts_with('/') || Path::new(&path).is_file() || Path::new(&format!("{path}.so")).is_file()
    };
    let is_found = |name: &str| {
        if name.contains('/') {
            is_installed(name)
        } else {
            search_path
                .split(':')
                .any(|dir| is_installed(&format!("{dir}/{name}")))
        }
    };
    list_entries(names)
        .filter(|name| !is_found(name))
        .map(|name| MissingFile {
            setting: PRELOAD,
            path: name.into(),
        })
        .collect()
}

/// The path without `.` components.
fn normalized(path: &Path) -> Vec<u8> {
    path.components().collect::<PathBuf>().into_os_string().into_vec()
}

/// The configuration files in a snapshot. The opener is in a `RefCell` because `ConfigFiles` takes `&self`.
struct SnapshotFiles<'s> {
    snapshot: &'s Snapshot,
    opener: RefCell<&'s mut BlobOpener>,
}

impl ConfigFiles for SnapshotFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.snapshot
            .read_small(&mut self.opener.borrow_mut(), &normalized(path), PG_SETTINGS_MAX)
            .map_err(|error| io::Error::other(error.to_string()))?
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let entries = self
            .snapshot
            .list_blocking(&mut self.opener.borrow_mut(), &normalized(dir))
            .map_err(|error| io::Error::other(error.to_string()))?;
        Ok(entries
            .into_iter()
            .map(|found| OsString::from_vec(found.entry.name))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_checked_on_this_host() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).display().to_string();
        let owner = OwnerView::of(holdfast_process::RunAs {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
        });
        for (logs, expected) in [
            ("new", vec![at("absent")]),
            ("a/b", vec![at("absent"), at("a/b")]),
        ] {
            let value = |name: &str| match name {
                SOCKET_DIRECTORIES => Some(format!("{}, {}, @abstract", at(""), at("absent"))),
                "logging_collector" => Some("on".into()),
                LOG_DIRECTORY => Some(at(logs)),
                _ => None,
            };
            let missing = missing_directories(&value, &owner);
            let paths: Vec<String> = missing.iter().map(|one| one.path.display().to_string()).collect();
            assert_eq!(paths, expected);
        }
    }

    #[test]
    fn libraries_are_found_as_the_server_finds_them() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("here.so"), "").unwrap();
        let names = r#"here, "here.so",$libdir/here, absent, $libdir/gone"#;
        let missing = missing_libraries(names, "/nonexistent:$libdir", dir.path());
        let paths: Vec<&Path> = missing.iter().map(|file| file.path.as_path()).collect();
        assert_eq!(paths, [Path::new("absent"), Path::new("$libdir/gone")]);
    }
}
