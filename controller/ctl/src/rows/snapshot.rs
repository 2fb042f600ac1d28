//! Snapshots, and what a run counted.

use super::{TestSummaryRow, id, optional_id, source, text};
use crate::{
    error::Result,
    output::{Row, bytes, path_hex, time},
};
use holdfast_core::{JobId, SnapshotId, SourceRef, VaultId};
use holdfast_net::Fault;
use holdfast_proto::v1;
use holdfast_restore::shown;
use serde::Serialize;

/// Counts of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Stats {
    pub(crate) files: u64,
    pub(crate) dirs: u64,
    pub(crate) symlinks: u64,
    pub(crate) others: u64,
    skipped: u64,
    pub(crate) bytes: u64,
    files_unchanged: u64,
    bytes_read: u64,
    chunks_new: u64,
    bytes_new: u64,
    bytes_stored: u64,
    files_vanished: u64,
    files_changing: u64,
    pub(crate) unreadable: u64,
    packs: u64,
}

impl From<v1::RunStats> for Stats {
    fn from(stats: v1::RunStats) -> Self {
        let v1::RunStats {
            files,
            dirs,
            symlinks,
            others,
            skipped,
            bytes,
            files_unchanged,
            bytes_read,
            chunks_new,
            bytes_new,
            bytes_stored,
            files_vanished,
            files_changing,
            unreadable,
            packs,
        } = stats;
        Self {
            files,
            dirs,
            symlinks,
            others,
            skipped,
            bytes,
            files_unchanged,
            bytes_read,
            chunks_new,
            bytes_new,
            bytes_stored,
            files_vanished,
            files_changing,
            unreadable,
            packs,
        }
    }
}

/// Something that could not be backed up, or was left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ProblemRow {
    pub(crate) path: String,
    /// The path's bytes where `path` is not exactly them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) path_hex: Option<String>,
    pub(crate) reason: String,
}

impl From<v1::Problem> for ProblemRow {
    fn from(v1::Problem { path, reason }: v1::Problem) -> Self {
        Self {
            // Reports of agents have words in the place of some paths.
            path: str::from_utf8(&path).map_or_else(|_| shown(&path), str::to_owned),
            path_hex: path_hex(&path),
            reason,
        }
    }
}

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct SnapshotRow {
    pub(crate) id: SnapshotId,
    pub(crate) source: SourceRef,
    pub(crate) sequence: u64,
    pub(crate) state: String,
    pub(crate) partial: bool,
    pub(crate) vault: VaultId,
    started_at: Option<String>,
    finished_at: Option<String>,
    deleted_at: Option<String>,
    undo_until: Option<String>,
    hold: Option<String>,
    /// When the hold ends; none when somebody has to release it.
    hold_until: Option<String>,
    /// By whose schedule it was taken; none when somebody asked for it.
    policy: Option<String>,
    job: Option<JobId>,
    root_hash: String,
    root_len: u64,
    /// None of a snapshot that a controller took back from its store: only its agent knew.
    pub(crate) stats: Option<Stats>,
    pub(crate) problems: Vec<ProblemRow>,
    /// Where other file systems are mounted that its source's settings leave out.
    pub(crate) left_out: Vec<ProblemRow>,
    /// Exclude patterns that had no effect.
    pub(crate) unused_excludes: Vec<String>,
    /// Its last test restore that came to a verdict.
    last_test: Option<TestSummaryRow>,
    #[serde(skip)]
    pub(crate) finished_millis: u64,
}

impl TryFrom<v1::Snapshot> for SnapshotRow {
    type Error = Fault;
    fn try_from(wire: v1::Snapshot) -> Result<Self> {
        let v1::Snapshot {
            id: raw_id,
            source: raw_source,
            vault,
            sequence,
            root_hash,
            root_len,
            started_at,
            finished_at,
            stats,
            partial,
            state,
            deleted_at,
            undo_until,
            hold,
            job,
            problems,
            left_out,
            unused_excludes,
            last_test,
            hold_until,
            policy,
        } = wire;
        Ok(Self {
            id: id(&raw_id)?,
            source: source(raw_source)?,
            sequence,
            state,
            partial,
            vault: id(&vault)?,
            started_at: time(started_at),
            finished_at: time(finished_at),
            deleted_at: time(deleted_at),
            undo_until: time(undo_until),
            hold: text(hold),
            hold_until: time(hold_until),
            policy: text(policy),
            job: optional_id(&job)?,
            root_hash: hex::encode(root_hash),
            root_len,
            stats: stats.map(Stats::from),
            problems: problems.into_iter().map(ProblemRow::from).collect(),
            left_out: left_out.into_iter().map(ProblemRow::from).collect(),
            unused_excludes,
            last_test: last_test.map(TestSummaryRow::try_from).transpose()?,
            finished_millis: finished_at,
        })
    }
}

impl Row for SnapshotRow {
    const LIST: &'static str = "SnapshotList";
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "SOURCE",
        "FINISHED",
        "STATE",
        "SIZE",
        "FILES",
        "SEQUENCE",
        "STORED",
        "UNREADABLE",
        "VAULT",
        "TESTED",
    ];
    const NARROW: usize = 6;

    fn name(&self) -> String {
        self.id.to_string()
    }

    fn cells(&self) -> Vec<String> {
        let mut state = self.state.clone();
        if self.partial {
            state.push_str(", partial");
        }
        if self.hold.is_some() {
            state.push_str(", held");
        }
        let counted = |show: fn(&Stats) -> String| self.stats.as_ref().map_or_else(|| "?".into(), show);
        vec![
            self.id.to_string(),
            self.source.to_string(),
            // Exact, since people copy it into SOURCE@TIME.
            time(self.finished_millis).unwrap_or_else(|| "-".into()),
            state,
            counted(|stats| bytes(stats.bytes)),
            counted(|stats| stats.files.to_string()),
            self.sequence.to_string(),
            counted(|stats| bytes(stats.bytes_stored)),
            counted(|stats| stats.unreadable.to_string()),
            self.vault.to_string(),
            self.last_test
                .as_ref()
                .map_or_else(|| "-".into(), TestSummaryRow::short),
        ]
    }
}
