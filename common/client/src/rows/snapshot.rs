//! JSON rows for snapshots.

use super::{Stats, TestSummaryRow};
use crate::format::path_hex;
use crate::row;
use holdfast_core::{JobId, SnapshotId, SourceRef, VaultId};
use holdfast_job::{
    gap::{self, Gap, Test},
    stored::PathProblem,
};
use holdfast_proto::v1;
use holdfast_restore::shown;
use serde::Serialize;

row! {
    /// A path that could not be backed up, or was left out.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct ProblemRow {
        // Agents sometimes report a description instead of a path.
        pub path: String = str::from_utf8(&path).map_or_else(|_| shown(&path), str::to_owned),
        /// The path's bytes in hex, if `path` does not represent them exactly.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path_hex: Option<String> = path_hex(&path),
        pub reason: String,
    }
    from v1::Problem { path }
}

row! {
    /// A root, volume, claim, Git repository or database with an unaccepted loss that affects a snapshot.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct LostItemRow {
        /// Its path in the snapshot, or "database NAME".
        pub path: String,
        /// The lost data, as the object of "lacks".
        #[serde(skip)]
        pub description: String = holdfast_core::escape(&description),
        /// The files, rows or Git objects that are left.
        #[serde(skip)]
        pub remaining: u64,
        /// Whether the snapshot has a normal amount of data in the item, but possibly not the lost data.
        pub is_refilled: bool,
        /// The last snapshot before the loss.
        pub last_copy: Option<SnapshotId>,
    }
    try_from v1::LostItem { description }
}

row! {
    /// A snapshot as the catalog lists it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct SnapshotRow {
        pub id: SnapshotId,
        pub source: SourceRef,
        pub sequence: u64,
        pub state: String,
        pub partial: bool,
        pub vault: VaultId,
        pub started_at: Option<String>,
        pub finished_at: Option<String>,
        pub deleted_at: Option<String>,
        pub undo_until: Option<String>,
        pub hold: Option<String>,
        /// When the hold expires; `None` if it lasts until it is released.
        pub hold_until: Option<String>,
        /// The policy whose schedule started the backup; `None` for a manual backup.
        pub policy: Option<String>,
        /// The label that its requester gave it.
        pub label: Option<String>,
        pub job: Option<JobId>,
        pub root_hash: String,
        pub root_len: u64,
        /// `None` for a snapshot that a controller imported from its store, because only the agent knew the statistics.
        pub stats: Option<Stats>,
        pub problems: Vec<ProblemRow>,
        /// The data that the snapshot lacks, or of which its copy is doubtful.
        pub gaps: Vec<Gap> = gaps,
        /// Mount points of file systems that are not backed up, and uncovered targets of links.
        pub left_out: Vec<ProblemRow> = (left_out.into_iter())
            .filter(|entry| PathProblem::of(&entry.reason) != PathProblem::Gap)
            .map(ProblemRow::from)
            .collect(),
        /// Exclude patterns that had no effect.
        pub unused_excludes: Vec<String>,
        /// The snapshot's last test restore that reached a verdict.
        pub last_test: Option<TestSummaryRow>,
        /// Why the snapshot's data is suspect; `None` once the change is accepted.
        pub anomaly: Option<String>,
        /// Whether no connected store has all its data.
        pub damaged: bool = findings.is_some_and(|findings| findings.damaged_root || findings.damaged_packs),
        /// The items whose unaccepted loss affects the snapshot.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub lost_items: Vec<LostItemRow>,
        /// Whether a controller has compared the snapshot with earlier backups.
        #[serde(skip)]
        pub is_assessed: bool,
        #[serde(skip)]
        pub finished_millis: u64 = finished_at,
        /// For the base of a stream, the time of its data; 0 if it is unknown.
        #[serde(skip)]
        pub state_millis: u64 = state_at,
        /// The position in the source's stream from which a replay continues after this snapshot.
        #[serde(skip)]
        pub position: Option<v1::StreamPosition>,
        /// Other findings in the catalog that affect snapshot selection.
        #[serde(skip)]
        pub findings: v1::SnapshotFindings = findings.unwrap_or_default(),
    }
    try_from v1::Snapshot { findings, state_at, left_out } with gaps = gaps_of
}

fn gaps_of(snapshot: &v1::Snapshot) -> Vec<Gap> {
    fn pairs(problems: &[v1::Problem]) -> impl Iterator<Item = (&[u8], &str)> {
        (problems.iter()).map(|problem| (&problem.path[..], problem.reason.as_str()))
    }
    let test = snapshot.last_test.as_ref().map(|test| Test {
        verdict: &test.verdict,
        damage: &test.damage,
        is_data_intact: test.is_data_intact,
    });
    let unreadable = snapshot.stats.map_or(0, |stats| stats.unreadable);
    let unreadable = unreadable.max(snapshot.partial.into());
    gap::list(
        pairs(&snapshot.problems),
        unreadable,
        pairs(&snapshot.left_out),
        test,
    )
}

impl SnapshotRow {
    /// Whether the snapshot can be used: it is not deleted.
    pub fn is_visible(&self) -> bool {
        self.state == "visible"
    }

    /// The earliest time to which its stream can be replayed.
    pub fn replays_from(&self) -> u64 {
        match self.state_millis {
            0 => self.finished_millis,
            time => time,
        }
    }
}
