//! The *inventory* of a host: the facts, apart from its data, that a recovery needs to make another host the same.
//!
//! Each backup stores the inventory in its root object. The JSON form of these types is a stored format.

#![forbid(unsafe_code)]

pub mod compare;
pub mod firewall;
pub mod roles;

use firewall::Firewall;
use holdfast_core::{ErrorKind, Fault, Result, UnixMillis, fault};
use holdfast_policy::host_recovery::Aspect;
use holdfast_repo::Root;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Maximum size of an inventory as it is stored.
pub const ENCODED_MAX: usize = 96 << 10;
/// Maximum size of its JSON form.
const JSON_MAX: usize = 4 << 20;
const COMPRESSION_LEVEL: i32 = 3;

/// A hash of the content of a file or directory.
pub type Digest = u64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    pub taken_at: UnixMillis,
    /// The aspects that could not be read.
    pub unread: BTreeSet<Aspect>,
    /// The distribution and its major version, such as `debian 12`.
    pub release: String,
    pub packages: Packages,
    pub users: BTreeMap<String, User>,
    pub groups: BTreeMap<String, Group>,
    pub units: Units,
    /// The TCP ports of applications.
    pub listeners: BTreeMap<u16, Listener>,
    pub servers: Vec<Server>,
    pub firewall: Firewall,
    /// The names of the network interfaces, and their addresses.
    pub network_names: BTreeSet<String>,
    /// The lines that restrict logins, by the file in which they are set.
    pub login_rules: BTreeMap<PathBuf, BTreeSet<String>>,
    pub ssh_ports: BTreeSet<u16>,
    /// The mount points of data, each with whether its file system is on the network.
    pub mounts: BTreeMap<PathBuf, bool>,
    pub environment: Environment,
    /// Crontabs, and the administrator's units and entries for `systemd-tmpfiles`.
    pub files: Vec<File>,
    /// The configuration that a recovery never replaces.
    pub kept_files: BTreeMap<PathBuf, Digest>,
    pub agent: AgentSettings,
    /// The standbys or replicas of the snapshot's own server. `None` if they are unknown, or if it has no server.
    pub replicas: Option<Vec<String>>,
    /// The connected standbys or replicas of the host's followed servers, by the name of the source.
    pub standbys: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Packages {
    pub format: PackageFormat,
    /// The packages that were installed for their own sake.
    pub requested: BTreeSet<String>,
    /// The base system, and the packages that others depend on.
    pub others: BTreeSet<String>,
    /// The configuration files of packages that have been deleted.
    pub removed_files: BTreeSet<PathBuf>,
    /// The lines of Debian's `/etc/locale.gen`.
    pub locales: BTreeSet<String>,
    /// The enabled streams of dnf's modules, as `NAME:STREAM`.
    pub streams: BTreeSet<String>,
    /// The changed booleans of SELinux, as `NAME=VALUE`.
    pub booleans: BTreeSet<String>,
    /// The ports that the administrator has labelled for SELinux, as type, protocol and port.
    pub labelled_ports: BTreeSet<[String; 3]>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PackageFormat {
    #[default]
    Deb,
    Rpm,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    pub id: u32,
    /// The name of the primary group.
    pub group: String,
    pub home: String,
    pub shell: String,
    /// The day on which the account expires, counted from 1970.
    pub expires: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub id: u32,
    pub members: BTreeSet<String>,
}

/// The systemd units, without those that [belong to the host](roles::Role::Host).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Units {
    /// The names of all unit files.
    pub installed: BTreeSet<String>,
    pub enabled: BTreeSet<String>,
    pub masked: BTreeSet<String>,
    /// The units that stay active, as opposed to jobs and to services that start on demand.
    pub active: BTreeMap<String, ActiveUnit>,
    pub failed: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ActiveUnit {
    /// Whether it was starting, stopping or waiting for a restart.
    pub is_changing: bool,
    /// Whether it has only run a command, and left no process.
    pub has_exited: bool,
    /// Whether it listens on a port, runs a database or crontabs, or was written or configured by the administrator.
    pub is_application: bool,
    /// The paths of an application that no package provides. One without a digest is a directory of data.
    pub needs: BTreeMap<PathBuf, Option<Digest>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    pub reach: Reach,
    pub program: String,
    pub unit: Option<String>,
}

/// The addresses on which a port is open, from the narrowest to the widest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reach {
    Loopback,
    SomeAddresses,
    AllAddresses,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Environment {
    /// Such as `Europe/Berlin`.
    pub time_zone: Option<String>,
    /// The address of each name in `/etc/hosts`, without the host's own names.
    pub host_names: BTreeMap<String, String>,
    /// The directories in `/var/log`, by name.
    pub log_dirs: BTreeMap<String, Directory>,
    /// The paths that the entries in `/etc/tmpfiles.d` create, each with whether it exists.
    pub temporary_paths: BTreeMap<String, bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    pub mode: u32,
    pub user: String,
    pub group: String,
}

/// A running database server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Server {
    /// The data directory.
    pub dir: PathBuf,
    pub unit: Option<String>,
    /// The directory outside `dir` to which its WAL is linked.
    pub separate_dir: Option<PathBuf>,
}

/// A small file that the inventory contains.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    pub path: PathBuf,
    pub mode: u32,
    pub user: String,
    pub group: String,
    pub content: Content,
}

/// Text is stored as such, because JSON needs several bytes for each byte of a list.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Content {
    Text(String),
    Bytes(Vec<u8>),
}

/// The settings of the agent that `protect` does not recreate.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentSettings {
    pub restore_targets: Vec<PathBuf>,
    /// The hooks and commands of `agent.toml`, as TOML.
    pub commands: String,
    /// The content of each permission for `undo`.
    pub undo_permissions: Vec<String>,
}

/// Omits the content, which may have passwords.
impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

/// Omits the commands, which may have passwords.
impl std::fmt::Debug for AgentSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AgentSettings")
    }
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Text)
    }
}

impl Content {
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

impl Inventory {
    pub fn encode(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_vec(self).map_err(fault::internal)?;
        let encoded = zstd::bulk::compress(&json, COMPRESSION_LEVEL).map_err(fault::internal)?;
        if json.len() > JSON_MAX || encoded.len() > ENCODED_MAX {
            return Err(fault::invalid("the inventory of this host is too large"));
        }
        Ok(encoded)
    }

    pub fn decode(encoded: &[u8]) -> Result<Self> {
        let unreadable = || Fault::new(ErrorKind::Corrupt, "the inventory of the host cannot be read");
        let json = zstd::bulk::decompress(encoded, JSON_MAX).map_err(|_| unreadable())?;
        serde_json::from_slice(&json).map_err(|_| unreadable())
    }

    /// The inventory of a snapshot. One that cannot be read counts as absent, so that the data can still be recovered.
    pub fn of(root: &Root) -> Option<Self> {
        Self::decode(root.sealed.inventory()?).ok()
    }

    /// The inventory that describes a host whose snapshots have these roots.
    pub fn newest<'r>(roots: impl IntoIterator<Item = &'r Root>) -> Option<Self> {
        let inventories = roots.into_iter().filter_map(Self::of);
        inventories.max_by_key(|inventory| inventory.taken_at)
    }

    pub fn server_in(&self, dir: &Path) -> Option<&Server> {
        self.servers.iter().find(|server| server.dir == dir)
    }

    pub fn is_server_unit(&self, unit: &str) -> bool {
        (self.servers.iter()).any(|server| server.unit.as_deref() == Some(unit))
    }

    /// The memberships of this host's users that `present` lacks, as group and user.
    pub fn memberships_missing_from(&self, present: &BTreeMap<String, Group>) -> Vec<(&String, &String)> {
        let mut missing = Vec::new();
        for (name, group) in &self.groups {
            for user in &group.members {
                let is_member = present
                    .get(name)
                    .is_some_and(|group| group.members.contains(user));
                if self.users.contains_key(user) && !is_member {
                    missing.push((name, user));
                }
            }
        }
        missing
    }

    /// The paths that a unit needs, and that `is_restored` rejects.
    pub fn lacks_of(&self, unit: &str, is_restored: impl Fn(&Path) -> bool) -> Vec<(&Path, Option<Digest>)> {
        let needs = self
            .units
            .active
            .get(unit)
            .into_iter()
            .flat_map(|unit| &unit.needs);
        let lacking = needs.filter(|(path, _)| !is_restored(path));
        lacking.map(|(path, digest)| (path.as_path(), *digest)).collect()
    }
}

impl Units {
    /// Whether the host had this unit or its template, but neither ran nor enabled it.
    pub fn is_switched_off(&self, unit: &str) -> bool {
        let template = (unit.split_once('@').zip(unit.rsplit_once('.')))
            .map(|((prefix, _), (_, suffix))| format!("{prefix}@.{suffix}"));
        let is_installed = self.installed.contains(template.as_deref().unwrap_or(unit));
        is_installed && !self.enabled.contains(unit) && !self.active.contains_key(unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_their_bytes_and_stay_out_of_logs() {
        let file = |content: &[u8]| File {
            path: "/etc/crontab".into(),
            mode: 0o644,
            user: "root".into(),
            group: "root".into(),
            content: content.to_vec().into(),
        };
        let inventory = Inventory {
            files: vec![file(b"PASSWORD=secret"), file(b"# caf\xe9")],
            ..Inventory::default()
        };
        assert_eq!(
            Inventory::decode(&inventory.encode().unwrap()).unwrap(),
            inventory
        );
        assert!(!format!("{inventory:?}").contains("secret"));
    }

    #[test]
    fn oversized_and_damaged_inventories_are_refused() {
        let inventory = Inventory {
            release: " ".repeat(JSON_MAX),
            ..Inventory::default()
        };
        assert!(inventory.encode().is_err());
        let expanding = zstd::bulk::compress(&serde_json::to_vec(&inventory).unwrap(), 1).unwrap();
        assert!(Inventory::decode(&expanding).is_err());
        assert!(Inventory::decode(b"{}").is_err());
    }

    #[test]
    fn an_instance_is_switched_off_if_the_host_had_only_its_template() {
        let units = Units {
            installed: ["db@.service".into(), "web.service".into()].into(),
            active: [("db@shop.service".into(), ActiveUnit::default())].into(),
            ..Units::default()
        };
        assert!(units.is_switched_off("db@main.service") && units.is_switched_off("web.service"));
        assert!(!units.is_switched_off("db@shop.service") && !units.is_switched_off("guest.service"));
    }
}
