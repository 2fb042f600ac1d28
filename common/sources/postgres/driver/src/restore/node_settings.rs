//! The settings that belong to a node rather than to its cluster: its addresses and its certificate.
//!
//! A snapshot has those of the member that took it, so an in-place restore keeps those of the replaced node. They are
//! saved in the data directory until the restore ends, because a resumed restore no longer finds the node's files.

use super::{
    files::{self, Owner},
    plan::owner_view::OwnerView,
    saved_config::MAIN_CONF,
};
use crate::detect::PATRONI_FILE;
use holdfast_postgres::{ConfigFiles as _, ConfigSyntax, FlatConfig, SettingsFile, promote};
use holdfast_restore::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{collections::BTreeMap, os::fd::BorrowedFd, path::Path};

/// The file that holds the settings during a restore.
pub(super) const FILE: &str = ".holdfast-node";
pub(super) const LISTEN_ADDRESSES: &str = "listen_addresses";
pub(super) const SOCKET_DIRECTORIES: &str = "unix_socket_directories";
const ADDRESSES: [&str; 3] = [LISTEN_ADDRESSES, "port", SOCKET_DIRECTORIES];
const CERTIFICATE: [&str; 2] = ["ssl_cert_file", "ssl_key_file"];

/// Values by the name of their setting. `None` means that a file must not set it.
pub(super) type Values = BTreeMap<String, Option<String>>;

/// The values in each of a node's files. A file that could not be read has none.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct NodeSettings {
    /// From `postgresql.conf` and its includes.
    pub main: Values,
    /// From `postgresql.auto.conf`.
    pub auto: Values,
    /// Patroni's dynamic configuration, which is newer than the snapshot's.
    pub patroni: Option<Map<String, Value>>,
}

impl NodeSettings {
    /// Reads the settings of the cluster in `dir`, unless an interrupted restore has saved them.
    pub fn read(dir: &Path, owner: Owner) -> Self {
        if let Some(saved) = Self::saved(dir, owner) {
            return saved;
        }
        let view = OwnerView::of(owner.run_as());
        let [main, auto] = [MAIN_CONF, "postgresql.auto.conf"].map(|name| {
            let flat = FlatConfig::read(&dir.join(name), ConfigSyntax::Settings, &view);
            SettingsFile::parse(&flat.text)
                .ok()
                .filter(|_| flat.unread.is_empty())
        });
        // The addresses of an isolated copy are not those of its node.
        let auto = auto.and_then(|mut auto| promote(&mut auto, false).ok().map(|_| auto));
        // A main file without any setting is damaged.
        let main = main.filter(|main| main.names().next().is_some());
        // The restore replaces a certificate in the data directory.
        let is_external = |name: &&str| {
            let path = auto.iter().chain(&main).find_map(|file| file.get(name));
            let path = Path::new(path.as_deref().unwrap_or_default());
            path.is_absolute() && !path.starts_with(dir) && view.open(path).is_ok()
        };
        let mut names = ADDRESSES.to_vec();
        if CERTIFICATE.iter().all(is_external) {
            names.extend(CERTIFICATE);
        }
        let values = |file: SettingsFile| names.iter().map(|&name| (name.into(), file.get(name))).collect();
        Self {
            main: main.map(values).unwrap_or_default(),
            auto: auto.map(values).unwrap_or_default(),
            patroni: (view.read(&dir.join(PATRONI_FILE)).ok())
                .and_then(|text| serde_json::from_slice(&text).ok()),
        }
    }

    /// The settings that [`Self::save`] has written to `dir`.
    pub fn saved(dir: &Path, owner: Owner) -> Option<Self> {
        serde_json::from_slice(&OwnerView::of(owner.run_as()).read(&dir.join(FILE)).ok()?).ok()
    }

    pub fn save(&self, dir: BorrowedFd<'_>, owner: Owner) -> Result<()> {
        files::write(
            dir,
            FILE.as_bytes(),
            &serde_json::to_vec(self).unwrap_or_default(),
            owner,
        )
    }
}
