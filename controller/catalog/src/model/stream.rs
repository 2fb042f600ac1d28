//! The settings and positions of journals that contain streams. These records may be stored only at cluster level 2 or
//! higher, because controllers at level 1 do not support them.

use super::names::wire_names;
use holdfast_core::{StreamPosition, UnixMillis};
use serde::{Deserialize, Serialize};

/// How the WAL of a PostgreSQL source is streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Streaming {
    /// Commits do not wait for the controllers.
    Async,
    /// The agent confirms a position only when it is durable on the controllers.
    Sync,
}

// Documents use the same names.
wire_names!(Streaming { Async = "async", Sync = "sync" });

/// The kind of journal of a source that is not PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalMode {
    /// A stream that is replayed on top of the source's snapshots.
    Continuous,
    /// A stream and no snapshots.
    Only,
}

wire_names!(JournalMode { Continuous = "continuous", Only = "only" });

/// The part of a journal's streams that retention has deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredRanges {
    /// Stream data before this position has been deleted.
    pub before: StreamPosition,
    /// The time of the last deleted record.
    pub until: UnixMillis,
}
