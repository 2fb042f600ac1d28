//! Returns a server to the service of its package, for the recovery of a lost host.

use super::settings::FILE_SETTINGS;
use holdfast_core::{Result, fault};
use holdfast_engine::setup::server::{ServerSetup, Settings, SettingsFile};
use holdfast_net::durable;
use holdfast_redis::{
    manifest::{self, CONFIG_FILE, Manifest, USERS_FILE},
    topology::Mode,
};
use holdfast_restore::{
    BlobOpener, RestoreError, Snapshot,
    client::{Location, Place},
};
use std::{collections::BTreeMap, net::IpAddr, os::unix::fs::MetadataExt as _, path::Path};

type Config = BTreeMap<String, String>;

/// Maximum size of a configuration file.
const FILE_MAX: usize = 4 << 20;
/// Precedes the lines that are added to the package's configuration.
const MARKER: &str = "\n# The settings of the lost host, added by Holdfast.\n";
/// The settings that are carried over, apart from `bind` and `save`. They have one argument, and name no other host.
const CARRIED: [&str; 15] = [
    "port",
    "unixsocket",
    "unixsocketperm",
    "protected-mode",
    "requirepass",
    "databases",
    "maxmemory",
    "maxmemory-policy",
    "maxclients",
    "timeout",
    "appendonly",
    "appendfsync",
    "notify-keyspace-events",
    "repl-backlog-size",
    "stop-writes-on-bgsave-error",
];

/// The package whose service uses a data directory.
fn package_of(dir: &Path) -> Option<&'static str> {
    ["redis", "valkey"]
        .into_iter()
        .find(|name| dir == Path::new("/var/lib").join(name))
}

fn saved_config(snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Config, RestoreError> {
    let bytes = Location::read(snapshot, opener, &format!("/redis/{CONFIG_FILE}"))?;
    Ok(serde_json::from_slice(&bytes).unwrap_or_default())
}

/// Whether every host has this address. In `bind`, a leading `-` marks an optional one.
fn is_universal(address: &str) -> bool {
    let address = address.trim_matches(['-', '[', ']']);
    ["localhost", "*", "::*"].contains(&address)
        || address
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback() || address.is_unspecified())
}

/// The data directory and the configuration file of a standalone server from a package.
pub(crate) fn place(snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Place, RestoreError> {
    let manifest = Manifest::parse(&Location::read(snapshot, opener, manifest::PATH)?)?;
    let is_local = |address: &str| {
        address.starts_with('/')
            || address
                .rsplit_once(':')
                .is_some_and(|(host, _)| is_universal(host))
    };
    if manifest.mode != Mode::Standalone
        || manifest
            .shards
            .iter()
            .any(|shard| shard.from_replica || !is_local(&shard.address))
    {
        return Err(RestoreError::Invalid(
            "it is replicated, or may be a server on another host",
        ));
    }
    let config = saved_config(snapshot, opener)?;
    let dir = Path::new(config.get("dir").map_or("", String::as_str));
    let has_default_names =
        (FILE_SETTINGS.iter()).all(|(name, default)| config.get(*name).is_none_or(|value| value == default));
    let package = (package_of(dir).filter(|_| has_default_names)).ok_or(RestoreError::Invalid(
        "it does not use the data directory and the file names of its package",
    ))?;
    let mut place = Place::new(dir.into());
    place
        .settings
        .push(format!("/etc/{package}/{package}.conf").into());
    Ok(place)
}

/// The service of a Redis or Valkey package.
pub(crate) struct PackagedService;

impl ServerSetup for PackagedService {
    fn settings(
        &self,
        snapshot: &Snapshot,
        opener: &mut BlobOpener,
        is_restored: &dyn Fn(&Path) -> bool,
    ) -> Result<Settings> {
        let mut paths = place(snapshot, opener)?.settings;
        let Some(path) = paths.pop().filter(|path| !is_restored(path)) else {
            return Ok(Settings::default());
        };
        let metadata = path.metadata().map_err(|error| {
            fault::invalid(format!(
                "{}: {error}; install the server's package",
                path.display()
            ))
        })?;
        let config = saved_config(snapshot, opener)?;
        let users = Location::read(snapshot, opener, &format!("/redis/{USERS_FILE}"))?;
        let content = with_settings(
            &durable::read_text(&path, FILE_MAX)?,
            &config,
            &String::from_utf8_lossy(&users),
        );
        Ok(Settings {
            note: Some(format!(
                "no file source has {}, so it gets only the users and the main settings, without TLS, modules, renamed \
                 commands and the old host's addresses",
                path.display()
            )),
            files: vec![SettingsFile {
                path,
                content: content.into(),
                mode: 0o640,
                uid: metadata.uid(),
                gid: metadata.gid(),
            }],
        })
    }

    fn units(&self, dir: &Path) -> Vec<String> {
        let units = package_of(dir).map(|name| [format!("{name}-server.service"), format!("{name}.service")]);
        units.into_iter().flatten().collect()
    }
}

/// Adds the saved settings and users to a configuration, and replaces those of an earlier attempt.
fn with_settings(text: &str, config: &Config, users: &str) -> String {
    let mut lines = Vec::new();
    for (name, value) in config {
        match name.as_str() {
            "bind" => {
                let addresses = Vec::from_iter(value.split(' ').filter(|address| is_universal(address)));
                lines.extend((!addresses.is_empty()).then(|| format!("bind {}", addresses.join(" "))));
            }
            // This directive accumulates, and an empty value resets it.
            "save" => {
                lines.push("save \"\"".into());
                let numbers = Vec::from_iter(value.split_whitespace());
                lines.extend(numbers.chunks(2).map(|pair| format!("save {}", pair.join(" "))));
            }
            _ if CARRIED.contains(&name.as_str()) && !value.is_empty() => {
                lines.push(format!("{name} \"{}\"", value.as_bytes().escape_ascii()));
            }
            _ => {}
        }
    }
    lines.extend(
        users
            .lines()
            .filter(|line| line.starts_with("user "))
            .map(String::from),
    );
    // A server refuses a user that is defined twice.
    let own = text.split(MARKER).next().unwrap_or_default().lines();
    let own = Vec::from_iter(own.filter(|line| !line.trim_start().starts_with("user ")));
    format!("{}\n{MARKER}{}\n", own.join("\n"), lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_quoted_and_added_once() {
        let saved = [
            ("bind", "192.0.2.1 -::1"),
            ("requirepass", "a \"b\"\n"),
            ("save", "60 1"),
            ("replicaof", "a 1"),
        ];
        let config = Config::from(saved.map(|(name, value)| (name.into(), value.into())));
        let text = with_settings("port 1\nuser app off\n", &config, "user app on\n");
        let added = "bind -::1\nrequirepass \"a \\\"b\\\"\\n\"\nsave \"\"\nsave 60 1\nuser app on\n";
        assert_eq!(text, format!("port 1\n{MARKER}{added}"));
        assert_eq!(with_settings(&text, &config, "user app on\n"), text);
    }
}
