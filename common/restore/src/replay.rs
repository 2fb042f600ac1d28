//! The replay of a source's stream after one of its snapshots.

use crate::{Result, Snapshot, StreamReader};
use async_trait::async_trait;
use holdfast_core::{StreamPosition, UnixMillis};
use serde::{Deserialize, Serialize};

/// The name of the [`Report`](crate::restorer::Report) counter that holds the time up to which every command was restored.
pub const RECOVERED_UNTIL: &str = "recovered_until_ms";

/// How far the stream is replayed after the snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplayOptions {
    /// The target time; `None` replays the whole stream.
    pub until: Option<UnixMillis>,
    /// Restore an earlier state instead of refusing a target that cannot be reached.
    pub accept_loss: bool,
    /// Set if the caller does not know whether the snapshot is a base for replay. If it is not, only the snapshot is
    /// restored, unless that would miss `until` for a continuous source.
    pub if_possible: bool,
    /// The time of the first base after the target. A refusal suggests this time.
    pub next_base: Option<UnixMillis>,
    /// Stop before the command or commit at this position, and before its transaction. Agents that predate this option reject it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<StreamPosition>,
}

/// The changes to replay after a snapshot.
#[derive(Debug, Clone)]
pub struct StreamReplay {
    /// Where the replay stops.
    pub options: ReplayOptions,
    /// The streams of the source's journal.
    pub streams: StreamReader,
}

/// Where a snapshot of a continuous source is in that source's stream.
#[derive(Debug, Clone, Copy)]
pub struct Position {
    /// The position from which a replay starts; `None` if the stream was not being stored when the snapshot was taken.
    pub in_journal: Option<StreamPosition>,
}

/// What the selection of a base needs to know about a kind with a stream. The kind's restorer applies the changes.
#[async_trait]
pub trait Replay: Sync {
    /// Reads the position of a snapshot of this kind; `None` if its source was not continuous.
    async fn position(&self, snapshot: &Snapshot) -> Result<Option<Position>>;
}
