//! Unresolved problems with the backups of a source.

use holdfast_core::{SnapshotId, UnixMillis};
use serde::{Deserialize, Serialize};

/// Stored apart from the source's plan, so that no policy change clears it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The error of the last backup, if it failed.
    pub error: Option<String>,
    /// A deadline that can no longer be postponed.
    pub deadline: Option<Deadline>,
    /// Files that have neither returned nor been accepted as deleted, oldest loss first.
    pub losses: Vec<Loss>,
}

impl Shortfall {
    /// The fixed deadline, unless the restorable snapshot with this sequence number has lifted it.
    #[must_use]
    pub fn deadline_after(&self, sequence: u64) -> Option<UnixMillis> {
        self.deadline
            .filter(|deadline| sequence <= deadline.sequence)
            .map(|deadline| deadline.at)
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
