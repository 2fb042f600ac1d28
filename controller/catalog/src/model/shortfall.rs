//! Unresolved problems with the backups of a source.

use super::{Anomalies, SourcePlan};
use holdfast_core::{JobId, SnapshotId, UnixMillis};
use serde::{Deserialize, Serialize};

/// The unresolved problems of a source. They are stored separately from its `SourcePlan`, so that no policy change
/// clears them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The error of the last backup, if it failed.
    pub error: Option<String>,
    /// A deadline that can no longer be postponed.
    pub deadline: Option<Deadline>,
    /// Files that have neither returned nor been accepted as deleted, oldest loss first.
    pub losses: Vec<Loss>,
    /// The last settings change that may have added data to the source, such as a new root. It is kept after a backup,
    /// because that snapshot may be deleted again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_roots: Option<NewRoots>,
    /// The state of anomaly detection; `None` until a snapshot has been assessed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anomalies: Option<Anomalies>,
}

impl Shortfall {
    /// Returns the recorded deadline, unless the restorable snapshot with this sequence number has lifted it.
    #[must_use]
    pub fn deadline_after(&self, sequence: u64) -> Option<UnixMillis> {
        self.deadline
            .filter(|deadline| sequence <= deadline.sequence)
            .map(|deadline| deadline.at)
    }
}

/// The results of a source's backups that its snapshots do not show. A takeover needs them to assess the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// Its unresolved problems.
    pub shortfall: Shortfall,
    /// Its schedule state, which records lost files and unusual amounts of change.
    pub plan: Option<SourcePlan>,
}

/// Identifies the snapshots that were taken with the current roots or settings of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRoots {
    /// The first sequence number assigned after the change.
    pub sequence: u64,
    /// The backup that was active during the change. Its agent may have received the old roots.
    pub active_job: Option<JobId>,
}

impl NewRoots {
    /// Whether the snapshot with this sequence number and job was taken with the new roots.
    #[must_use]
    pub fn are_in(self, sequence: u64, job: JobId) -> bool {
        // A snapshot that was imported without its catalog record has no job.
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

/// A directory that lost most of its files, as happens when its disk is not mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The directory.
    pub path: String,
    /// How many files it had.
    pub files: u64,
    /// When the first snapshot without them finished.
    pub since: UnixMillis,
    /// The last snapshot that contains them.
    pub last_copy: Option<SnapshotId>,
}

/// The number of files that a backup found below a root or a mount point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCount {
    /// The directory.
    pub path: String,
    /// The current number, or the previous one if `is_lost` is set.
    pub files: u64,
    /// Most files of the previous snapshot are missing.
    pub is_lost: bool,
}
