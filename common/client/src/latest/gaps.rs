//! Describes the gaps of a snapshot, from the controller's rows.

use super::{Purpose, candidate};
use crate::rows::SnapshotRow;
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_restore::latest::{
    Scope,
    selection::gaps::{self, Evidence, Gaps},
};

/// The gaps that affect a restore of `scope` from a snapshot. `all` has the source's snapshots, newest first.
pub(crate) fn within(source: &SourceRef, id: SnapshotId, all: &[SnapshotRow], scope: &Scope) -> Gaps {
    Gaps::of(source, id, &evidence(all), |gap| gaps::is_within(gap, scope))
}

/// Describes the damage in `row` as the predicate of a sentence.
pub(crate) fn describe_damage(row: &SnapshotRow, all: &[SnapshotRow]) -> Option<String> {
    Gaps::damage(&row.source, row.id, &evidence(all)).predicate()
}

/// Names the last snapshot before `row` against which nothing is known.
pub(crate) fn describe_last_intact(row: &SnapshotRow, all: &[SnapshotRow]) -> String {
    gaps::describe_copy(&row.source, gaps::last_intact_before(&evidence(all), row.id))
}

fn evidence(all: &[SnapshotRow]) -> Vec<Evidence> {
    let convert = |row: &SnapshotRow| {
        let candidate = candidate(row, Purpose::Restore);
        let is_examined = (row.last_test.as_ref()).is_some_and(|test| test.verdict != "failed");
        Evidence::new(row.id, &candidate, row.gaps.clone(), is_examined)
    };
    all.iter().filter(|row| row.is_visible()).map(convert).collect()
}
