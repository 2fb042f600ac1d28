//! The `redis` section of a Source document. `holdfastctl` and the agent validate it with this type.

use holdfast_core::Name;
use holdfast_core::{Fault, fault};
use holdfast_kind::document::{Document, Input, MEMBERS, Narrowing, Setting, SourceSettings};
use serde::{Deserialize, Serialize};

pub(crate) const DOCUMENT: Document = Document {
    settings: &[
        Setting::section("instance"),
        Setting::new(
            "method",
            Narrowing::Value(
                "scan",
                "`scan` reads keys at different times, so its snapshots are not atomic",
            ),
        ),
        Setting::new(
            "continuous",
            Narrowing::Feature("writes between backups are no longer recoverable"),
        )
        .field(Input::Flag, "Store every write, for point-in-time recovery", ""),
        Setting::new(MEMBERS, Narrowing::None),
    ],
    ..Document::DEFAULT
};

/// Settings of a Redis source. Addresses and credentials are set in `agent.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The `[redis.NAME]` section of `agent.toml`. Defaults to the source's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Name>,
    /// How the data is read.
    pub method: Method,
    /// Which server of a Sentinel group or cluster shard is read.
    pub read_from: ReadFrom,
    /// Whether the replication stream is stored for point-in-time recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
    /// Additional agents that reach the same Sentinel group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Name>,
}

impl SourceSettings for Settings {
    fn validate(&self) -> Result<(), String> {
        self.check().map_err(|error| error.to_string())
    }

    fn journal(&self) -> &'static str {
        if self.continuous { "continuous" } else { "" }
    }

    fn members(&self) -> &[Name] {
        &self.members
    }
}

impl Settings {
    /// Rejects contradictory settings.
    pub fn check(&self) -> Result<(), Fault> {
        if self.continuous && self.method != Method::Replication {
            return Err(fault::invalid(
                "`continuous` requires `method: replication`, because other snapshots have no position in the replication stream",
            ));
        }
        Ok(())
    }
}

/// How the data is read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// Receive an RDB over a replication link.
    #[default]
    #[serde(alias = "rdb")]
    Replication,
    /// Run `BGSAVE` and read the resulting file.
    Bgsave,
    /// Copy the multi-part append-only file.
    Aof,
    /// Read each key with `SCAN` and `DUMP`. Not atomic.
    Scan,
}

/// Which server of a Sentinel group or cluster shard is read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadFrom {
    /// An up-to-date replica if there is one, otherwise the primary.
    #[default]
    PreferReplica,
    /// An up-to-date replica. The backup fails if there is none.
    Replica,
    /// The primary.
    Primary,
}
