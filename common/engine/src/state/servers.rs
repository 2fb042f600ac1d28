//! Remembers which PostgreSQL sources have a server on this host, so that archiving is monitored after a restart even
//! if no WAL is pushed.

use super::{FILE_MAX, write_json};
use holdfast_core::{Name, SourceRef};
use holdfast_net::durable;
use holdfast_proto::v1::InstantRestore;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use tokio::sync::{Notify, watch};

const FILE: &str = "servers.json";
/// Maximum number of sources that are remembered.
const SOURCES_MAX: usize = 1024;

/// The saved details of a source's server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// The section of `agent.toml` that the source's document names.
    pub section: Option<Name>,
    /// The name of the last WAL segment in which `wal_level` became `minimal`.
    pub minimal_in: Option<String>,
    /// The data directory on this host, as of the last probe.
    pub data_directory: Option<PathBuf>,
}

/// The records of all monitored servers, backed by a file in the state directory.
pub struct Servers {
    file: PathBuf,
    records: Mutex<BTreeMap<SourceRef, ServerRecord>>,
    /// Notified to trigger an immediate query of the servers' state.
    pub refresh: Notify,
    /// The unfinished instant restores on this host, which explain why a server is down.
    pub instant_restores: watch::Sender<Vec<InstantRestore>>,
}

impl Servers {
    /// Loads the saved records. Lost records are recreated by the next backup.
    pub fn read(dir: &Path) -> Self {
        let file = dir.join(FILE);
        let records = durable::read(&file, FILE_MAX)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self {
            file,
            records: Mutex::new(records.unwrap_or_default()),
            refresh: Notify::new(),
            instant_restores: watch::Sender::new(Vec::new()),
        }
    }

    pub fn sources(&self) -> Vec<SourceRef> {
        self.records.lock().keys().cloned().collect()
    }

    pub fn get(&self, source: &SourceRef) -> Option<ServerRecord> {
        self.records.lock().get(source).cloned()
    }

    /// Updates or creates a record. The file is written only if the record changed, which is rare.
    pub fn update(&self, source: &SourceRef, change: impl FnOnce(&mut ServerRecord)) {
        let mut records = self.records.lock();
        let before = records.get(source);
        let mut record = before.cloned().unwrap_or_default();
        change(&mut record);
        // Do nothing if an existing record is unchanged, or if a new record would exceed the limit.
        if before.map_or(records.len() >= SOURCES_MAX, |before| *before == record) {
            return;
        }
        records.insert(source.clone(), record);
        self.refresh.notify_one();
        if let Err(error) = write_json(&self.file, serde_json::to_vec(&*records)) {
            tracing::warn!(error, %source, "cannot save the server details; after a restart, the server is not monitored until the next backup");
        }
    }
}
