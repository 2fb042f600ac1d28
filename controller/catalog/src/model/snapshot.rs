//! Snapshots, and when one may go.

use super::{Problem, RunStats, StreamPosition, TestSummary, is_zero};
use holdfast_core::{JobId, Name, SnapshotId, SourceRef, UnixMillis, VaultId};
use holdfast_policy::Anomaly;
use serde::{Deserialize, Serialize};

/// What was deleted stays so long in any case: time to see a mistake, or that somebody else deletes with an admin's keys.
const UNDO_IN_ANY_CASE_MS: u64 = 24 * 3600 * 1000;

/// Segments of WAL from one to another, by their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalRange {
    /// The first.
    pub first: String,
    /// The last.
    pub last: String,
    /// Of a backup: where in the last one it is consistent; 0 where that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stop_lsn: u64,
}

/// Now, by the date and by a clock that only counts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// Catalog time.
    pub date: UnixMillis,
    /// Counted time.
    pub counted: u64,
}

/// Whether a snapshot may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotState {
    /// Can be restored.
    Visible,
    /// Someone deleted it; it can be brought back until `undo_until`.
    Deleted,
}

/// A source at one point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// Of what.
    pub source: SourceRef,
    /// Where its content lies.
    pub vault: VaultId,
    /// 1, 2, 3 … of this source; numbers of failed runs are missing.
    pub sequence: u64,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Length of the root object in bytes.
    pub root_len: u64,
    /// Hash of the previous root, as its root says; none for the first.
    pub prev_root_hash: Option<[u8; 32]>,
    /// When its session opened.
    pub started_at: UnixMillis,
    /// When it became visible.
    pub finished_at: UnixMillis,
    /// Counts of its run.
    pub stats: RunStats,
    /// Some of it could not be read.
    pub partial: bool,
    /// Whether it may be used.
    pub state: SnapshotState,
    /// When it was deleted; 0 = it is not.
    pub deleted_at: UnixMillis,
    /// It can be brought back until then; 0 when it is not deleted.
    pub undo_until: UnixMillis,
    /// Why it must stay; empty when it need not.
    pub hold: String,
    /// Until when; 0 = until somebody releases it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hold_until: UnixMillis,
    /// When somebody said so, by the date and by the count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_at: Option<Now>,
    /// It was deleted, and somebody wanted it back: no rule deletes it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_brought_back: bool,
    /// By whose schedule it was taken; none when somebody asked for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Name>,
    /// Its agent requested it because files had changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_change: bool,
    /// Counted time when it became visible; 0 = not known. See `Queries::counted_time`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub finished_counted: u64,
    /// Index of the entry that committed it; 0 if it was imported, or committed by an earlier version.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub committed_index: u64,
    /// Counted time when it was deleted; 0 = it is not, or not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub deleted_counted: u64,
    /// The job that made it.
    pub job: JobId,
    /// What could not be read, capped by `LISTED_PROBLEMS_MAX`.
    pub problems: Vec<Problem>,
    /// Mounted file systems that were left out on purpose, capped by `LISTED_LEFT_OUT_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<Problem>,
    /// Exclude patterns without effect, likewise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_excludes: Vec<String>,
    /// Of a PostgreSQL source: the WAL that makes it consistent. None of older agents' snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalRange>,
    /// Where the source's stream continues from this snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<StreamPosition>,
    /// Its last test restore that came to a verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_test: Option<TestSummary>,
    /// Why its data is suspect; none once the change is accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anomaly: Option<Anomaly>,
    /// Whether it was compared with the history of its source. Earlier versions did not do that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_assessed: bool,
}

impl Now {
    /// How much has passed since then: by the date, and no more than was counted.
    #[must_use]
    pub fn since(self, then: Self) -> u64 {
        let by_date = self.date.saturating_sub(then.date);
        by_date.min(self.counted.saturating_sub(then.counted))
    }
}

/// A snapshot or journal page whose root object has no intact copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootDamage {
    /// The snapshot or page.
    pub id: SnapshotId,
    /// Its vault.
    pub vault: VaultId,
    /// Whether it is a journal page.
    pub is_page: bool,
    /// When the damage was recorded.
    pub noted_at: UnixMillis,
}

impl Snapshot {
    /// Whether somebody wants it to stay. A clock that was set ahead ends no hold.
    #[must_use]
    pub fn is_held(&self, now: Now) -> bool {
        let is_over = self.hold_until != 0
            && now.date >= self.hold_until
            && self
                .held_at
                .is_none_or(|at| now.since(at) >= self.hold_until.saturating_sub(at.date));
        !self.hold.is_empty() && !is_over
    }

    /// Milliseconds until a deleted snapshot may go for good; 0 when it may now. A clock that was set ahead shortens nothing: the
    /// time must have passed by the date and by the count. A day is left in any case.
    #[must_use]
    pub fn undo_left(&self, now: Now, ignore_undo: bool) -> u64 {
        let whole = self.undo_until.saturating_sub(self.deleted_at);
        let period = if ignore_undo {
            whole.min(UNDO_IN_ANY_CASE_MS)
        } else {
            whole
        };
        let passed = match self.deleted_counted {
            // Deleted before anybody counted.
            0 => now.date.saturating_sub(self.deleted_at),
            counted => now.since(Now {
                date: self.deleted_at,
                counted,
            }),
        };
        period.saturating_sub(passed)
    }
}
