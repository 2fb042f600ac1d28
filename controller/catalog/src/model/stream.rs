//! The settings and positions of journals that contain streams. These records may be stored only at cluster level 2 or
//! higher, because controllers at level 1 do not support them.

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

impl Streaming {
    /// Returns the name used in the protocol and in documents.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Sync => "sync",
        }
    }

    /// Parses the name used in the protocol.
    #[must_use]
    pub fn from_wire(name: &str) -> Option<Self> {
        [Self::Async, Self::Sync]
            .into_iter()
            .find(|mode| mode.as_str() == name)
    }
}

/// The kind of journal of a source that is not PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalMode {
    /// A stream that is replayed on top of the source's snapshots.
    Continuous,
    /// A stream and no snapshots.
    Only,
}

impl JournalMode {
    /// Returns the name used in the protocol.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Continuous => "continuous",
            Self::Only => "only",
        }
    }

    /// Parses the name used in the protocol.
    #[must_use]
    pub fn from_wire(name: &str) -> Option<Self> {
        [Self::Continuous, Self::Only]
            .into_iter()
            .find(|mode| mode.as_str() == name)
    }
}

/// The part of a journal's streams that retention has deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredRanges {
    /// Stream data before this position has been deleted.
    pub before: StreamPosition,
    /// The time of the last deleted record.
    pub until: UnixMillis,
}
