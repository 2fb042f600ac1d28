//! Unresolved problems with the backups of a source.

use super::{Anomalies, SourcePlan};
use holdfast_core::{JobId, UnixMillis};
use holdfast_policy::{
    Anomaly,
    items::{ItemHistory, Loss},
};
use serde::{Deserialize, Serialize};

/// The unresolved problems with a source's backups. They are stored separately from the source's schedule state
/// (`SourcePlan`), so that a policy change cannot clear them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The error of the last backup, if it failed.
    pub error: Option<String>,
    /// The deadline for the next restorable snapshot, once it can no longer be postponed.
    pub deadline: Option<Deadline>,
    /// Items and directories whose data has neither returned nor been accepted as deleted, oldest loss first.
    pub losses: Vec<Loss>,
    /// The last settings change that may have added data to the source, such as a new root directory. The record is
    /// kept after the next backup, because that backup's snapshot may be deleted later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_roots: Option<NewRoots>,
    /// The state of anomaly detection; `None` until a snapshot has been assessed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anomalies: Option<Anomalies>,
    /// The recent sizes of the source's items, and the losses that have ended.
    #[serde(default, skip_serializing_if = "ItemHistory::is_empty")]
    pub items: ItemHistory,
}

impl Shortfall {
    /// The unaccepted losses whose data is missing from the snapshot that finished `at` this time.
    pub fn lacking_at(&self, at: UnixMillis) -> impl Iterator<Item = &Loss> {
        let all = self.losses.iter().chain(self.items.closed());
        all.filter(move |loss| loss.is_lacking_at(at))
    }

    /// The open losses whose items were refilled, possibly with other data, in the snapshot that finished `at` this time.
    pub fn refilled_at(&self, at: UnixMillis) -> impl Iterator<Item = &Loss> {
        (self.losses.iter()).filter(move |loss| loss.until.is_some_and(|until| until <= at))
    }

    /// Whether increments have missed a change, and no operator has accepted that since.
    pub fn has_missed_changes(&self) -> bool {
        let mut incidents = self.anomalies.iter().flat_map(|found| &found.incidents);
        incidents.any(|incident| incident.anomaly == Anomaly::MissedChanges)
    }

    /// Returns the deadline that still applies if the newest restorable snapshot has number `sequence`. Returns `None`
    /// if there is no deadline, or if that snapshot is newer than the one for which the deadline was recorded.
    pub fn deadline_after(&self, sequence: u64) -> Option<UnixMillis> {
        self.deadline
            .filter(|deadline| sequence <= deadline.sequence)
            .map(|deadline| deadline.at)
    }
}

/// The results of a source's backups that cannot be derived from its snapshots. The `takeover` command needs them to
/// assess the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// Its unresolved problems.
    pub shortfall: Shortfall,
    /// Its schedule state, which records lost files and unusual amounts of change.
    pub plan: Option<SourcePlan>,
}

/// Identifies the snapshots that were taken with the current root directories and settings of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRoots {
    /// The first sequence number assigned after the change.
    pub sequence: u64,
    /// The backup job that was active during the change. Its agent may have received the old settings.
    pub active_job: Option<JobId>,
}

impl NewRoots {
    /// Whether the snapshot with this sequence number and job was taken with the new settings.
    pub fn are_in(self, sequence: u64, job: JobId) -> bool {
        // A snapshot that was imported without its catalog record has an all-zero job ID. It may have come from
        // `active_job`, so it does not count.
        let is_other_job = |active| active != job && job != JobId([0; 16]);
        sequence >= self.sequence && self.active_job.is_none_or(is_other_job)
    }
}

/// The time by which a source needs a newer restorable snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline {
    /// Sequence number of the snapshot that is too old; 0 if there is none.
    pub sequence: u64,
    /// The source is overdue after this time.
    pub at: UnixMillis,
}

/// The number of files that a backup found below a root directory or a mount point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCount {
    /// The path of the directory.
    pub path: String,
    /// The current number, or the previous one if `is_lost` is set.
    pub files: u64,
    /// Whether most files of the previous snapshot are missing.
    pub is_lost: bool,
}
