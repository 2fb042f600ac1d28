//! The replay of a source's stream after one of its snapshots.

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
    /// When the first base after the target finished. A refusal suggests this time.
    pub next_base: Option<UnixMillis>,
    /// Stop before the command at this position, and before its transaction. Agents that predate this option reject it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<StreamPosition>,
}
