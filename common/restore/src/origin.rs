//! Where the data of a PostgreSQL, Redis or Git snapshot was stored on its host.

use holdfast_driver_git::restore as git;
use holdfast_driver_postgres::restore::BACKUP;
use holdfast_redis::{
    Method,
    manifest::{self, CONFIG_FILE, Manifest},
    topology::Mode,
};
use holdfast_restore_core::{BlobOpener, Result, Snapshot};
use std::{collections::BTreeMap, net::IpAddr};

/// Maximum size of a file that records a directory.
const LEN_MAX: usize = git::manifest::LEN_MAX;

/// The original location of a snapshot's data. The snapshot's host recorded it, so it is valid only for that host.
#[derive(Debug, Default)]
pub struct Origin {
    /// The directory that the target of a full restore corresponds to, if the snapshot records one.
    pub dir: Option<String>,
    /// The address of the Redis server that was read, unless there were several.
    pub server: Option<String>,
    /// Whether `dir` may belong to another host, a container or a replica. It must then not be proposed as a target.
    pub is_uncertain: bool,
    /// The directory of each Git repository, as `--repository` accepts it.
    pub repositories: Vec<String>,
}

impl Origin {
    /// Reads the location from a snapshot.
    ///
    /// # Errors
    /// Errors from reading the snapshot.
    pub async fn of(snapshot: &Snapshot) -> Result<Self> {
        let this = snapshot.clone();
        snapshot
            .reader()
            .blocking(move |opener| Self::read(opener, &this))
            .await
    }

    fn read(opener: &mut BlobOpener, snapshot: &Snapshot) -> Result<Self> {
        let mut read = |path: &str| {
            snapshot
                .read_small(opener, path.as_bytes(), LEN_MAX)
                .map(Option::unwrap_or_default)
        };
        let text_at = |bytes: Vec<u8>, pointer: &str| {
            let json: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
            Some(json.pointer(pointer)?.as_str()?.to_owned())
        };
        let mut repositories = Vec::new();
        let (mut server, mut is_uncertain) = (None, false);
        let dir = match snapshot.root().sealed.source_kind().map(|kind| kind.as_str()) {
            Some(holdfast_redis::KIND) => {
                // A Redis Cluster has this file only in the directories of its shards.
                let mut config: BTreeMap<String, String> =
                    serde_json::from_slice(&read(&format!("/redis/{CONFIG_FILE}"))?).unwrap_or_default();
                let manifest = serde_json::from_slice::<Manifest>(&read(manifest::PATH)?).ok();
                if let Some([shard]) = manifest.as_ref().map(|manifest| &manifest.shards[..]) {
                    server = Some(shard.address.clone());
                }
                is_uncertain = !manifest.is_some_and(|manifest| is_local_primary(&manifest, &config));
                config.remove("dir")
            }
            Some(git::KIND) => {
                let manifest: git::manifest::Manifest =
                    serde_json::from_slice(&read(git::manifest::PATH)?).unwrap_or_default();
                repositories.extend(
                    manifest
                        .repositories
                        .iter()
                        .map(|found| found.top_level().to_owned()),
                );
                Some(manifest.base).filter(|base| !base.starts_with(git::manifest::RESERVED_DIR))
            }
            Some(_) => None,
            // Older PostgreSQL backups record the directory only if the configuration is outside it.
            None => match text_at(read(&format!("{BACKUP}/backup.json"))?, "/data_directory") {
                None => text_at(
                    read(&format!("{BACKUP}/configuration.json"))?,
                    "/paths/data_directory",
                ),
                found => found,
            },
        };
        Ok(Self {
            dir: dir.filter(|dir| dir.starts_with('/')),
            server,
            is_uncertain,
            repositories,
        })
    }
}

/// Whether a Redis backup shows that it was read from a standalone primary on the agent's host.
fn is_local_primary(manifest: &Manifest, config: &BTreeMap<String, String>) -> bool {
    let [shard] = &manifest.shards[..] else {
        return false;
    };
    let setting = |name: &str| config.get(name).map_or("", String::as_str);
    let is_loopback = |host: &str| {
        // In `bind`, a leading `-` marks an optional address.
        let host = host.trim_matches(['-', '[', ']']);
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    };
    // A container's published port also has a loopback address, but its server must listen on another interface.
    let is_local_port = shard.address.rsplit_once(':').is_some_and(|(host, port)| {
        is_loopback(host)
            && [setting("port"), setting("tls-port")].contains(&port)
            && setting("bind").split(' ').all(is_loopback)
    });
    let has_read_files = matches!(manifest.method, Method::Bgsave | Method::Aof);
    manifest.mode == Mode::Standalone
        && !shard.from_replica
        && (has_read_files || is_local_port || shard.address == setting("unixsocket"))
}
