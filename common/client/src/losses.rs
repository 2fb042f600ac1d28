//! Explains the lost items of snapshots, and restricts them to those that a restore covers.
//!
//! An *item* is a root, volume, claim, Git repository or dumped database. The controller marks a snapshot that lacks one
//! as suspect, so that the selection prefers an older one.

use crate::rows::{LostItemRow, SnapshotRow};
use holdfast_job::{gap::Cause, stored::PathProblem};
use holdfast_restore::latest::{Loss, Scope, selection::gaps};

/// Removes the losses outside `scope` from a row. If only they made it suspect, it no longer is.
pub(crate) fn narrow(row: &mut SnapshotRow, scope: &Scope) {
    row.partial &= !is_partial_elsewhere(row, scope);
    row.lost_items.retain(|item| scope.covers(&item.path));
    if row.findings.only_items_suspect {
        row.anomaly = lacking(row).map(|items| format!("it lacks {items}"));
    }
    if row.findings.only_items_refilled {
        row.findings.follows_anomaly = row.lost_items.iter().any(|item| item.is_refilled);
    }
}

/// Whether a snapshot is partial only because of other repositories or databases than the one in `scope`.
pub(crate) fn is_partial_elsewhere(row: &SnapshotRow, scope: &Scope) -> bool {
    let mut unreadable = row.gaps.iter().filter(|gap| gap.cause == Cause::Unreadable);
    row.partial
        && matches!(scope, Scope::Repository(_) | Scope::Database(_))
        && !unreadable.any(|gap| gaps::is_within(gap, scope))
}

/// Names the data that a snapshot lacks.
pub(crate) fn lacking(row: &SnapshotRow) -> Option<String> {
    Loss::list(lacking_items(row).map(|item| item.description.clone()))
}

/// Describes the unaccepted losses that a restore of this snapshot delivers, as the predicate of a sentence.
pub(crate) fn delivered(row: &SnapshotRow) -> Option<String> {
    let with_copy = |text: String, item: &LostItemRow| match item.last_copy {
        Some(id) => format!("{text} (last copy: {}@{id})", row.source),
        None => text,
    };
    let missing = lacking_items(row).map(|item| with_copy(item.description.clone(), item));
    let refilled = (row.lost_items.iter().filter(|item| item.is_refilled))
        .map(|item| with_copy(format!("{:?}", item.path), item));
    let clauses = [
        Loss::list(missing).map(|items| format!("lacks {items}")),
        Loss::list(refilled).map(|items| format!("may lack the data that was lost from {items}")),
    ];
    (clauses.into_iter().flatten()).reduce(|all, next| format!("{all}, and {next}"))
}

/// Whether a snapshot that lacks items has newer data within `scope`, which the restore of an older one would undo.
pub(crate) fn has_newer_data(row: &SnapshotRow, scope: &Scope) -> bool {
    // The remains of an item in a partial snapshot are no alternative, because the agent has just seen it collapse.
    has_other_items(row, scope) || (remains(row) > 0 && !row.partial)
}

/// Whether a snapshot is incomplete, but has data within `scope` besides the items that it lacks.
pub(crate) fn has_other_items(row: &SnapshotRow, scope: &Scope) -> bool {
    let mut paths: Vec<&str> = lacking_items(row).map(|item| item.path.as_str()).collect();
    let unreadable = (row.problems.iter())
        .filter(|problem| row.partial && PathProblem::of(&problem.reason) != PathProblem::LostFiles);
    paths.extend(unreadable.map(|problem| problem.path.as_str()));
    !paths.is_empty() && !scope.is_within(&paths) && row.stats.is_none_or(|stats| stats.files > remains(row))
}

/// The amount of data that is left in the items that a snapshot lacks.
fn remains(row: &SnapshotRow) -> u64 {
    lacking_items(row).fold(0, |sum, item| sum.saturating_add(item.remaining))
}

pub(crate) fn lacking_items(row: &SnapshotRow) -> impl Iterator<Item = &LostItemRow> {
    row.lost_items.iter().filter(|item| !item.is_refilled)
}
