//! The state of anomaly detection for a source.

use holdfast_core::{SnapshotId, UnixMillis};
use holdfast_policy::{Anomaly, History, Measures};
use serde::{Deserialize, Serialize};

/// The measurement history of a source, and the anomalies that an operator has yet to accept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anomalies {
    /// Measurements of what the source normally contains.
    pub history: History,
    /// The unresolved anomalies, oldest first.
    pub incidents: Vec<Incident>,
}

/// An anomaly that no operator has accepted, and from which the source has not returned to normal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The anomaly of the first suspect snapshot.
    pub anomaly: Anomaly,
    /// When that snapshot finished.
    pub since: UnixMillis,
    /// The last restorable snapshot before the anomaly. Retention keeps it.
    pub last_good: Option<SnapshotId>,
}

/// The input for comparing a new snapshot with its source's history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The agent's measurements.
    pub measures: Measures,
    /// The source's policy disables anomaly detection, so the snapshot starts a new history.
    pub is_exempt: bool,
    /// Whether the rules of cluster level 7 apply: clean-ups are recognised, and each item has its own history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tracks_items: bool,
    /// Whether the rule of cluster level 12 applies: a database may return to its usual size after a peak.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forgets_peaks: bool,
}
