//! Copies every shard of a Redis instance into a snapshot.
//!
//! For a continuous source, a follower task stores the replication stream. A snapshot is a *base* of that stream if the
//! stream can be replayed on top of it.

use super::{
    bases::{Bases, wait_for},
    data_dir::DataDir,
    disk_save::{DiskSave, REVIVES_KEYS, REVIVES_KEYS_FIX},
};
use holdfast_core::{Fault, Result, SourceRef, fault};
use holdfast_engine::{engine::StreamWriter, state::State};
use holdfast_redis::{
    Client, Connection, Method, RedisError, Settings, aof, cmd,
    guard::{LinkGuard, Payload},
    history::Rollback,
    manifest::{self, CONFIG_FILE, DEFAULT_DATABASES, Manifest, RDB_FILE, ShardManifest, USERS_FILE},
    replicas, replication,
    scan::ScanReader,
    sentinel,
    topology::{Mode, Shard, Topology},
};
use serde::Serialize;
use std::{
    io::Read,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

pub(super) const UNKNOWN_MIGRATION: &str =
    "a stalled slot migration would go unnoticed, because the ACL user may not query migrations";

/// The inputs of a backup.
#[derive(Clone)]
pub(super) struct Backup {
    pub client: Client,
    pub settings: Settings,
    /// Directories that the methods `bgsave` and `aof` may read.
    pub allow: Vec<PathBuf>,
    /// The server's directory on this host, if `agent.toml` specifies it.
    pub data_directory: Option<PathBuf>,
    pub source: SourceRef,
    pub state: Arc<State>,
    pub cancel: Arc<AtomicBool>,
}

/// The result of a backup.
pub(super) struct Written {
    pub manifest: Manifest,
    /// The job's notes, other than those that follow from the manifest.
    pub notes: Vec<String>,
    /// The replicas that could replace a primary, if they are known.
    pub replicas: Option<Vec<String>>,
}

impl Backup {
    /// Opens the directory of the connected server.
    pub fn open_data_dir(&self, connection: Connection) -> Result<DataDir> {
        DataDir::open(connection, self.data_directory.as_deref(), &self.allow)
    }

    /// Stores every shard.
    pub fn write(&self, streams: &mut StreamWriter<'_>) -> Result<Written> {
        let topology = Topology::discover(&self.client)?;
        let is_followed = self.settings.continuous && topology.mode != Mode::Cluster;
        if is_followed {
            // Wait for the follower to attach, because a snapshot from before the start of the stream could not be a
            // base.
            wait_for(&self.cancel, || self.bases().filter(|bases| bases.is_attached()))?;
        }
        let replicas = replicas::list(&self.client, &topology);
        let mut manifest = Manifest {
            format: manifest::FORMAT,
            method: self.settings.method,
            mode: topology.mode,
            shards: Vec::new(),
            // The server may regain its keys before the copy ends.
            emptied: self.emptied(),
        };
        let mut notes = Vec::new();
        for (index, shard) in topology.shards.iter().enumerate() {
            let mut connection = topology.connect(&self.client, shard, self.settings.read_from)?;
            let (address, config) = (
                connection.address().clone(),
                connection.config()?.unwrap_or_default(),
            );
            let disk_save = DiskSave::of(self.settings.method, |name| config.get(name).map(String::as_str));
            if disk_save.as_ref().is_some_and(DiskSave::revives_keys) {
                return Err(fault::invalid(REVIVES_KEYS).with_hint(REVIVES_KEYS_FIX));
            }
            if topology.mode == Mode::Sentinel && self.settings.method == Method::Replication {
                sentinel::hide(&mut connection)?;
            }
            let mut output = ShardOutput {
                streams,
                dir: manifest.shard_path(index),
            };
            let written = self.write_shard(connection, shard, &mut output);
            manifest.shards.push(written.map_err(|error| match &disk_save {
                Some(save) => save.explain(error, self.client.connect(&address).ok()),
                None => error,
            })?);
        }
        topology.verify_unchanged(&self.client)?;
        // Record the stream of which the snapshot is a base. A replication position is useless without a stream.
        for shard in &mut manifest.shards {
            if !is_followed {
                shard.replication = None;
            }
            if let (Some(position), Some(bases)) = (&mut shard.replication, self.bases()) {
                position.stream = bases.locate(position, shard.server, &self.cancel)?;
            }
        }
        // The follower may have noticed a rollback only during the copy.
        let rollback = manifest.emptied.or(self.emptied());
        manifest.emptied = rollback.filter(|rollback| rollback.leaves_emptied(manifest.keys()));
        streams.stream(manifest::PATH, &json(&manifest)?[..])?;
        let rule = topology.missing_migration_rule();
        notes.extend(rule.map(|rule| format!("{UNKNOWN_MIGRATION}; grant {rule}")));
        Ok(Written {
            manifest,
            notes,
            replicas,
        })
    }

    fn bases(&self) -> Option<Arc<Bases>> {
        self.state.followers.get::<Bases>(&self.source)
    }

    fn emptied(&self) -> Option<Rollback> {
        self.bases()?.emptied()
    }

    /// Stores one shard's data, users and configuration, and returns its part of the manifest.
    fn write_shard(
        &self,
        mut connection: Connection,
        shard: &Shard,
        output: &mut ShardOutput<'_, '_>,
    ) -> Result<ShardManifest> {
        let info = connection.info()?;
        let config = connection.config()?;
        let users: Option<Vec<Vec<u8>>> = connection.query_optional(cmd("ACL").arg("LIST"))?;
        let address = connection.address().clone();
        let mut manifest = ShardManifest {
            address: connection.address().to_string(),
            from_replica: info.is_replica(),
            server: info.version()?,
            slots: shard.slots.clone(),
            keys: info.keys(),
            databases: DEFAULT_DATABASES,
            aof_parts: 0,
            has_users: users.is_some(),
            has_config: config.is_some(),
            has_functions: true,
            replication: None,
            modules: info.modules(),
            cluster_databases: None,
            aof_has_field_expiry: None,
        };
        tracing::info!(address = manifest.address, server = %manifest.server, replica = manifest.from_replica, "reading Redis data");
        match self.settings.method {
            Method::Replication => {
                let payload = match config
                    .as_ref()
                    .and_then(|config| config.get("repl-diskless-sync"))
                {
                    Some(value) if value == "no" => Payload::SavedRdb,
                    _ => Payload::DisklessRdb,
                };
                // A replica that is already synchronising is no reason to close the link.
                connection.wait_for_current_save()?;
                let guard = LinkGuard::start(&self.client, &connection, payload)?;
                let (rdb, position) =
                    replication::fetch(connection, manifest.server).map_err(|error| guard.explain(error))?;
                manifest.replication = position;
                output
                    .write_file(RDB_FILE, rdb)
                    .map_err(|error| guard.explain(error))?;
            }
            Method::Bgsave => output.write_file(RDB_FILE, self.open_data_dir(connection)?.save()?)?,
            Method::Aof => {
                let (parts, has_field_expiry) = self.open_data_dir(connection)?.aof_parts()?;
                manifest.aof_has_field_expiry = Some(has_field_expiry);
                manifest.aof_parts = output.write_aof(parts)?;
            }
            Method::Scan => {
                let reader = ScanReader::new(connection)?;
                manifest.has_functions = reader.has_functions;
                manifest.aof_parts = output.write_aof(vec![reader])?;
            }
        }
        let info_after = self.client.connect(&address).and_then(|mut server| server.info());
        let info_after = info_after.as_ref().unwrap_or(&info);
        if let Some(position) = &mut manifest.replication {
            // It is enough to check after the copy. If a hash field has lost its expiry time since the fork, a command
            // deleted, overwrote or changed it, and a replay of the stream notices that command.
            position.has_field_expiry = info_after.has_field_expiry();
        }
        // Record how many databases a restore needs: the configured number, and at least all that hold keys.
        let is_cluster = !shard.slots.is_empty();
        let count_setting = if is_cluster {
            "cluster-databases"
        } else {
            "databases"
        };
        let configured_count = config
            .as_ref()
            .and_then(|config| config.get(count_setting)?.parse().ok());
        // A database may have received its first key during the copy.
        let used_numbers = info
            .keyspace()
            .into_keys()
            .chain(info_after.keyspace().into_keys());
        let databases = used_numbers
            .map(|database| database.saturating_add(1))
            .chain(configured_count)
            .fold(1, u32::max);
        manifest.databases = databases.max(DEFAULT_DATABASES);
        manifest.cluster_databases = (is_cluster && databases > 1).then_some(databases);
        if let Some(users) = users {
            output.write_file(USERS_FILE, users.join(&b'\n').as_slice().chain(&b"\n"[..]))?;
        }
        if let Some(config) = config {
            output.write_file(CONFIG_FILE, &json(&config)?[..])?;
        }
        Ok(manifest)
    }
}

/// A shard's directory in the snapshot.
struct ShardOutput<'o, 'w> {
    streams: &'o mut StreamWriter<'w>,
    dir: String,
}

impl ShardOutput<'_, '_> {
    fn write_file(&mut self, name: &str, input: impl Read) -> Result<()> {
        self.streams
            .stream(&format!("{}/{name}", self.dir), input)
            .map_err(|error| {
                // The readers wrap a `RedisError` in an `io::Error`. Unwrap it, so that its kind is preserved.
                let wrapped = error
                    .io_error()
                    .and_then(|source| source.get_ref()?.downcast_ref::<RedisError>());
                wrapped.cloned().map_or(error, Fault::from)
            })
    }

    /// Stores the parts of an append-only file (AOF) and a manifest for them. Returns their number.
    fn write_aof(&mut self, parts: Vec<impl Read>) -> Result<usize> {
        let count = parts.len();
        for (index, part) in parts.into_iter().enumerate() {
            self.write_file(&format!("{}/{}", aof::DIR, aof::part_name(index)), part)?;
        }
        self.write_file(
            &format!("{}/{}", aof::DIR, aof::MANIFEST),
            aof::manifest(count).as_bytes(),
        )?;
        Ok(count)
    }
}

fn json(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value).map_err(fault::internal)
}
