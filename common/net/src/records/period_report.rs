//! The report of a period, shared by the controller that derives it from the audit logs and the client that shows it.
//! Times are in RFC 3339 format.

use holdfast_core::ClusterId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What happened to each source from `since` until just before `until`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the fields")]
pub struct Report {
    /// What the report does not cover; empty if it is complete. The field comes first, so that readers of the JSON see
    /// it first.
    pub gaps: Vec<String>,
    pub cluster: ClusterId,
    pub since: String,
    pub until: String,
    /// Sorted by name.
    pub sources: Vec<Activity>,
    /// Failures, restores and changed settings, oldest first.
    pub events: Vec<Event>,
}

impl Report {
    /// `complete` or `incomplete`.
    pub fn verdict(&self) -> &'static str {
        if self.gaps.is_empty() {
            "complete"
        } else {
            "incomplete"
        }
    }
}

/// The totals of one source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the fields")]
pub struct Activity {
    pub source: String,
    pub backups: Tally,
    /// When the last successful backup of the period finished.
    pub last_backup: Option<String>,
    /// Test restores, including those of drills.
    pub tests: Tally,
    /// Restores, undos and exports.
    pub restores: Tally,
    /// Masked copies, including those that their rules stopped.
    pub masked_copies: Tally,
    /// How often a secondary store caught up with new backups.
    pub copies: u64,
    /// Changes to the source's settings and to its policy.
    pub changes: u64,
}

/// The outcomes of one kind of work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Work that succeeded completely.
    pub ok: u64,
    /// Work that failed, was cancelled, was partial or found problems.
    pub failed: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.failed {
            0 => write!(f, "{} ok", self.ok),
            failed => write!(f, "{} ok, {failed} failed", self.ok),
        }
    }
}

/// An audit record that the report lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of an audit record")]
pub struct Event {
    pub at: String,
    /// `None` for the change of a policy, store, group or plan.
    pub source: Option<String>,
    pub actor: String,
    pub action: String,
    pub object: String,
    pub outcome: String,
}
