//! The layout of a Redis snapshot, and `backup.json`, which describes it.
//!
//! ```text
//! /redis/backup.json
//! /redis/[shard-N/]dump.rdb              methods replication and bgsave
//! /redis/[shard-N/]appendonlydir/…       methods aof and scan
//! /redis/[shard-N/]holdfast-users.acl    if ACL LIST is permitted
//! /redis/[shard-N/]holdfast-config.json  if CONFIG GET is permitted
//! ```

use crate::{
    Method, Product, RedisError, Result, ServerVersion, aof,
    cluster::SlotRange,
    history::Rollback,
    topology::{Mode, SHARDS_MAX},
};
use holdfast_core::{StreamId, StreamPosition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The manifest's path in a snapshot.
pub const PATH: &str = "/redis/backup.json";
/// Maximum size of a manifest: enough for every slot to be a separate range.
pub const LEN_MAX: usize = 4 << 20;
/// The layout version that this release writes and reads.
pub const FORMAT: u32 = 1;
/// The RDB file.
pub const RDB_FILE: &str = "dump.rdb";
/// The output of `ACL LIST`.
pub const USERS_FILE: &str = "holdfast-users.acl";
/// The output of `CONFIG GET *`.
pub const CONFIG_FILE: &str = "holdfast-config.json";
/// A server's default for `databases`.
pub const DEFAULT_DATABASES: u32 = 16;
/// The warning for AOF snapshots of Redis, which applies the current time to hash fields while it loads an AOF. Valkey
/// does not.
pub const AOF_FIELD_EXPIRY_WARNING: &str = "hash fields with an expiry time may be wrong or missing after a restore: while \
    Redis loads an AOF, it treats a field as expired if an earlier expiry time of that field has passed, even if it was \
    extended or removed in time; snapshots with `method: replication` or `method: bgsave` do not have this risk";

/// Describes a Redis snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// See [`FORMAT`].
    pub format: u32,
    /// How the data was read.
    pub method: Method,
    /// The kind of deployment.
    pub mode: Mode,
    /// One entry per shard, ordered by slot.
    pub shards: Vec<ShardManifest>,
    /// The rollback after which the server still lacked most of its keys when it was copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emptied: Option<Rollback>,
}

/// Describes the copy of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardManifest {
    /// The server that was read.
    pub address: String,
    /// Whether it was a replica.
    pub from_replica: bool,
    /// Its product and version.
    pub server: ServerVersion,
    /// Its hash slots; empty outside a cluster.
    pub slots: Vec<SlotRange>,
    /// The number of keys shortly before the copy was made.
    pub keys: u64,
    /// A value for the `databases` setting with which the data can be loaded.
    pub databases: u32,
    /// The number of AOF parts, or 0 for an RDB file.
    pub aof_parts: usize,
    /// Whether [`USERS_FILE`] was saved.
    pub has_users: bool,
    /// Whether [`CONFIG_FILE`] was saved.
    pub has_config: bool,
    /// Whether function libraries were saved.
    pub has_functions: bool,
    /// The position of the copy in the replication stream. It is recorded only for continuous sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Position>,
    /// The modules that the server had loaded from files.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub modules: BTreeSet<String>,
    /// A value for Valkey's `cluster-databases` setting with which the data can be loaded, if 1 is too low.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_databases: Option<u32>,
    /// Whether the commands of a copied AOF may concern hash fields with an expiry time. `None` in snapshots of earlier
    /// Holdfast releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aof_has_field_expiry: Option<bool>,
}

impl ShardManifest {
    /// Whether loading the AOF may drop hash fields. If the manifest does not say, assumes so from Redis 7.4, which
    /// introduced field expiry.
    fn may_lose_hash_fields(&self) -> bool {
        self.server.product == Product::Redis
            && self
                .aof_has_field_expiry
                .unwrap_or(self.server.version >= [7, 4, 0])
    }
}

/// The position of an RDB in a server's replication stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The server's replication ID.
    pub id: String,
    /// The replication offset.
    pub offset: u64,
    /// The database that the stream had selected.
    pub database: u32,
    /// The journal stream that durably contained this position. Without one, no commands can be replayed on top of the
    /// snapshot.
    pub stream: Option<StreamId>,
    /// Whether the server had hash fields with an expiry time when the copy ended.
    #[serde(default)]
    pub has_field_expiry: bool,
}

impl Position {
    /// Returns the journal position at which replay begins, or `None` if the snapshot belongs to no stream.
    pub fn in_journal(&self) -> Option<StreamPosition> {
        Some(StreamPosition {
            stream: self.stream?,
            offset: self.offset,
        })
    }
}

impl Manifest {
    /// Parses and validates a manifest.
    ///
    /// # Errors
    /// `Unsupported` if a newer release wrote it; `Corrupt` if it is malformed.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }
        let malformed = || RedisError::corrupt(format!("{PATH} is missing or malformed"));
        let header: Header = serde_json::from_slice(bytes).map_err(|_| malformed())?;
        if header.format != FORMAT {
            return Err(RedisError::unsupported(
                "this Redis snapshot requires a newer version of Holdfast",
            ));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(|_| malformed())?;
        let shards_max = if manifest.mode == Mode::Cluster {
            SHARDS_MAX
        } else {
            1
        };
        let is_valid = (1..=shards_max).contains(&manifest.shards.len())
            && manifest
                .shards
                .iter()
                .all(|shard| shard.aof_parts <= aof::PARTS_MAX);
        is_valid.then_some(manifest).ok_or_else(malformed)
    }

    /// The snapshot's position in the replication stream, if it has one.
    pub fn position(&self) -> Option<&Position> {
        match &self.shards[..] {
            [shard] if self.method == Method::Replication && shard.aof_parts == 0 => {
                shard.replication.as_ref()
            }
            _ => None,
        }
    }

    /// The number of keys in all shards.
    pub fn keys(&self) -> u64 {
        let counts = self.shards.iter().map(|shard| shard.keys);
        counts.fold(0, u64::saturating_add)
    }

    /// The directory of a shard's files in the snapshot.
    pub fn shard_path(&self, index: usize) -> String {
        match self.mode {
            Mode::Cluster => format!("/redis/{}", shard_name(index)),
            Mode::Standalone | Mode::Sentinel => "/redis".into(),
        }
    }

    /// Limitations of the snapshot, which backups and restores report.
    pub fn notes(&self) -> Vec<String> {
        let lacks = |has: fn(&ShardManifest) -> bool| !self.shards.iter().all(has);
        let notes = [
            (
                self.method == Method::Scan,
                "the snapshot is not atomic: keys were read one at a time with SCAN and DUMP",
            ),
            (
                self.method == Method::Aof && self.shards.iter().any(ShardManifest::may_lose_hash_fields),
                AOF_FIELD_EXPIRY_WARNING,
            ),
            (
                self.shards.len() > 1,
                "the shards were copied one after another, at different points in time",
            ),
            (
                lacks(|shard| shard.has_functions),
                "function libraries were not saved: the server rejected FUNCTION DUMP",
            ),
            (
                lacks(|shard| shard.has_users),
                "ACL users were not saved: the server rejected ACL LIST",
            ),
            (
                lacks(|shard| shard.has_config),
                "the configuration was not saved: the server rejected CONFIG GET",
            ),
        ];
        notes
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, note)| note.into())
            .collect()
    }
}

/// The directory name of a cluster shard.
pub fn shard_name(index: usize) -> String {
    format!("shard-{index}")
}
