//! Snapshot records, and the rules for holds and undo periods.

use super::{Problem, RunStats, StreamPosition, TestSummary, Version, is_zero};
use crate::keys;
use holdfast_core::{JobId, Name, SnapshotId, SourceRef, UnixMillis, VaultId};
use holdfast_policy::Anomaly;
use serde::{Deserialize, Serialize};

/// The part of the undo period (in which a deleted snapshot can be undeleted) that `ignore_undo` cannot skip. It leaves
/// time to notice a mistake, or a deletion with stolen administrator keys.
pub(crate) const UNDO_MIN_MS: u64 = 24 * 3600 * 1000;

/// An inclusive range of WAL segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalRange {
    /// The name of the first segment.
    pub first: String,
    /// The name of the last segment.
    pub last: String,
    /// For a backup, the LSN in the last segment at which it becomes consistent; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stop_lsn: u64,
}

/// A point in time on two clocks. Periods that protect data must elapse on both, because only `date` can jump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// Catalog time, which follows the leader's wall clock.
    pub date: UnixMillis,
    /// Counted time, a monotonic count of the milliseconds for which controllers have run; see `Queries::counted_time`.
    pub counted: u64,
}

/// Whether a snapshot may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotState {
    /// The snapshot can be restored.
    Visible,
    /// The snapshot was deleted, and can be undeleted until `undo_until`.
    Deleted,
}

/// The state of a source after one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: SnapshotId,
    pub source: SourceRef,
    /// The vault that stores its content.
    pub vault: VaultId,
    /// The snapshot's number within the source, from 1. Failed backups leave gaps.
    pub sequence: u64,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Length of the root object in bytes.
    pub root_len: u64,
    /// Hash of the source's previous root object, as recorded in this snapshot's root object; `None` for the first
    /// snapshot.
    pub prev_root_hash: Option<[u8; 32]>,
    /// When its session opened.
    pub started_at: UnixMillis,
    /// When it became visible.
    pub finished_at: UnixMillis,
    pub stats: RunStats,
    /// Whether some source data could not be read.
    pub partial: bool,
    pub state: SnapshotState,
    /// When it was deleted; 0 if it is visible.
    pub deleted_at: UnixMillis,
    /// It can be undeleted until this time; 0 if it is visible.
    pub undo_until: UnixMillis,
    /// The reason for its hold, which protects it from deletion; empty if it has no hold.
    pub hold: String,
    /// When the hold expires; 0 if it lasts until it is released.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hold_until: UnixMillis,
    /// When the hold was set. Recorded only for holds that expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_at: Option<Now>,
    /// Whether it was undeleted. Retention does not delete it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_brought_back: bool,
    /// The policy whose schedule created it; `None` if it was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Name>,
    /// The label that its requester gave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// Whether its agent requested it because files had changed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_change: bool,
    /// Counted time when it became visible; 0 if unknown. See `Queries::counted_time`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub finished_counted: u64,
    /// Index of the Raft entry that committed it; 0 if it was imported, or committed by a Holdfast version that did not
    /// record the index.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub committed_index: u64,
    /// Counted time when it was deleted; 0 if it is visible or the time is unknown.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub deleted_counted: u64,
    /// The job that created it.
    pub job: JobId,
    /// The unreadable paths, at most `LISTED_PROBLEMS_MAX`.
    pub problems: Vec<Problem>,
    /// Mounted file systems that were skipped on purpose, at most `LISTED_LEFT_OUT_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<Problem>,
    /// Exclude patterns that matched nothing, at most `LISTED_LEFT_OUT_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_excludes: Vec<String>,
    /// For a PostgreSQL source, the WAL that makes the snapshot consistent; `None` if an older agent created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalRange>,
    /// Where the source's stream continues from this snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<StreamPosition>,
    /// Its last test restore that reached a verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_test: Option<TestSummary>,
    /// Why its data is suspect; `None` once the change is accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anomaly: Option<Anomaly>,
    /// Whether anomaly detection has compared it with the history of its source. False for snapshots from Holdfast
    /// versions without anomaly detection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_assessed: bool,
    /// When a mount or an instant restore last reported that it uses the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_at: Option<Now>,
    /// For an increment, the sequence number of the full read on which it builds, directly or through other increments;
    /// otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub full_read: u64,
    /// Whether it is an extra backup, which `max_replay` started between the scheduled ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_extra: bool,
    /// For the first base of a stream, the time of its data, if known. It is not before `started_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_at: Option<UnixMillis>,
    /// The catalog backup from which a merge took this record. `None` if this catalog has committed the snapshot, or an
    /// operator has since held, released, deleted or undeleted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merged_from: Option<Version>,
    /// If another history of the catalog has reused its number, the number before which it is listed; otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub listed_below: u64,
}

impl Snapshot {
    /// Whether both records describe the same root object.
    pub fn has_same_root(&self, other: &Self) -> bool {
        (self.root_hash, self.root_len, self.vault) == (other.root_hash, other.root_len, other.vault)
            && (&self.source, self.sequence) == (&other.source, other.sequence)
    }

    /// The key that lists it among the snapshots of its source.
    pub(crate) fn listing_key(&self) -> Vec<u8> {
        if self.listed_below == 0 {
            return keys::snapshot_by_source(&self.source, self.sequence);
        }
        let place = keys::snapshot_by_source(&self.source, self.listed_below);
        [&place[..], &(!self.sequence).to_be_bytes(), self.id.as_bytes()].concat()
    }

    /// The earliest time to which its stream can be replayed.
    pub fn replays_from(&self) -> UnixMillis {
        self.state_at.unwrap_or(self.finished_at)
    }
}

impl Now {
    /// Returns the milliseconds since `then`: the smaller of the differences in catalog time and in counted time.
    pub fn since(self, then: Self) -> u64 {
        let by_date = self.date.saturating_sub(then.date);
        by_date.min(self.counted.saturating_sub(then.counted))
    }
}

/// A snapshot or journal page that cannot be restored completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootDamage {
    pub id: SnapshotId,
    pub vault: VaultId,
    /// Whether it is a journal page.
    pub is_page: bool,
    /// When the damage was recorded.
    pub noted_at: UnixMillis,
    #[serde(default, skip_serializing_if = "Lost::is_root")]
    pub lost: Lost,
    /// Whether an operator has accepted the loss. It is then no longer a problem, and pauses no deletions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_accepted: bool,
}

/// The part of a snapshot or journal page that has no intact copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lost {
    /// The root object, without which nothing can be restored.
    #[default]
    Root,
    /// Some chunks. The other data can be restored. The extent has no unit, and grows with the loss.
    Chunks { extent: u64 },
}

impl Lost {
    pub fn is_root(&self) -> bool {
        *self == Self::Root
    }
}

impl Snapshot {
    /// How long a reported use retains a snapshot. It also covers the restart of a host during an instant restore.
    pub const USE_PERIOD_MS: u64 = 24 * 3600 * 1000;

    /// Whether a mount or an instant restore has used the snapshot within [`Self::USE_PERIOD_MS`].
    pub fn is_in_use(&self, now: Now) -> bool {
        self.used_at.is_some_and(|at| now.since(at) < Self::USE_PERIOD_MS)
    }

    /// Whether it is an increment that may lack a changed page. Replaying WAL does not repair that.
    pub fn has_missed_changes(&self) -> bool {
        self.anomaly == Some(Anomaly::MissedChanges)
    }

    /// Whether the snapshot has an active hold. Setting the clock ahead does not end a hold.
    pub fn is_held(&self, now: Now) -> bool {
        // Reaching `hold_until` is not enough: the hold's whole duration must also have elapsed on both clocks.
        let has_expired = self.hold_until != 0
            && now.date >= self.hold_until
            && self
                .held_at
                .is_none_or(|at| now.since(at) >= self.hold_until.saturating_sub(at.date));
        !self.hold.is_empty() && !has_expired
    }

    /// When its hold ends: 0 without an active hold, and the maximum if it lasts until it is released.
    pub fn hold_end(&self, now: Now) -> UnixMillis {
        match self.hold_until {
            _ if !self.is_held(now) => 0,
            0 => UnixMillis::MAX,
            until => until,
        }
    }

    /// Returns the milliseconds until this deleted snapshot may be removed permanently; 0 if it may be removed now.
    ///
    /// The undo period must elapse in both catalog time and counted time, so setting the clock ahead does not shorten
    /// it. `ignore_undo` limits the period to one day.
    pub fn undo_left(&self, now: Now, ignore_undo: bool) -> u64 {
        let full_period = self.undo_until.saturating_sub(self.deleted_at);
        let period = if ignore_undo {
            full_period.min(UNDO_MIN_MS)
        } else {
            full_period
        };
        let elapsed = match self.deleted_counted {
            // The snapshot was deleted before counted time was recorded.
            0 => now.date.saturating_sub(self.deleted_at),
            counted => now.since(Now {
                date: self.deleted_at,
                counted,
            }),
        };
        period.saturating_sub(elapsed)
    }
}
