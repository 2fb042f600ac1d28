//! The result of an engine run.

use crate::engine::stats::{Stats, add};
use holdfast_core::limits::{LISTED_PROBLEMS_MAX, PROBLEM_TEXT_MAX};
use holdfast_job::{gap::Gap, stored::PathProblem};
use holdfast_policy::{Measures, items::Inventory};
use holdfast_proto::v1::{FileCount, Problem, WalRange};
use holdfast_repo::RootTree;
use std::collections::BTreeSet;

/// The result of an engine run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The path and reason of each problem that affects data which the previous backup contained.
    pub lost: Vec<(Vec<u8>, String)>,
    /// File counts of mount points, and of directories that have lost their files. The controller uses them to track
    /// losses.
    pub file_counts: Vec<FileCount>,
    /// How the backup has left an application stopped or unreachable. Each puts the source at risk.
    pub disruptions: Vec<String>,
    /// The new trees.
    pub trees: Vec<RootTree>,
    /// The paths that could not be read. The list is capped; the count in the statistics is exact.
    pub problems: Vec<Problem>,
    /// The number of unreadable paths that are missing from the trees entirely. A directory counts as one.
    pub left_out: u64,
    /// The mount points that were skipped on purpose, and the uncovered targets of links. The list is capped.
    pub mounts_left_out: Vec<Problem>,
    /// The exclude patterns that had no effect. The list is capped.
    pub unused_excludes: Vec<String>,
    /// The gaps of the snapshot, besides `problems`.
    pub gaps: Vec<Gap>,
    /// The directories that a running database server appears to use. The list is capped.
    pub server_dirs: Vec<Vec<u8>>,
    /// Those in which a file changed while it was read.
    pub busy_server_dirs: Vec<Vec<u8>>,
    /// The skipped mount points that may hold data. The list is capped.
    pub remote_mounts: Vec<Vec<u8>>,
    /// The recovery kits that were skipped. The list is capped.
    pub kits: Vec<Vec<u8>>,
    /// The user IDs that occur in the trees.
    pub uids: BTreeSet<u32>,
    /// The group IDs that occur in the trees.
    pub gids: BTreeSet<u32>,
    /// For a PostgreSQL cluster, the WAL range that makes the backup consistent.
    pub wal: Option<WalRange>,
    /// Whether only the data that the source's log names was read. The code for the source's kind sets this.
    pub is_increment: bool,
    /// Whether a change was found that earlier increments had missed. The code for the source's kind sets this.
    pub found_missed_changes: bool,
    /// The input of anomaly detection. The number of items is added later, by the code for the source's kind.
    pub measures: Measures,
    /// The items whose loss the controller tracks. They are added later, by the code for the source's kind.
    pub inventory: Option<Inventory>,
}

/// Counts a path that could not be read, and adds it to `problems` unless the list is full.
pub fn record_problem(stats: &Stats, problems: &mut Vec<Problem>, mut path: Vec<u8>, reason: &str) {
    add(&stats.unreadable, 1);
    // The controller learns of an unusable database only from this list.
    if PathProblem::of(reason) == PathProblem::UnusableDatabase {
        problems.truncate(LISTED_PROBLEMS_MAX - 1);
    }
    if problems.len() < LISTED_PROBLEMS_MAX {
        path.truncate(PROBLEM_TEXT_MAX);
        problems.push(Problem {
            path: path.into(),
            reason: reason.to_owned(),
        });
    }
}
