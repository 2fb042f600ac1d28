//! What may be asked for of whole PostgreSQL backups.

use crate::{
    apply::{Context, Outcome, refuse},
    kv::Read,
    model::{ClusterRestoreSpec, RecoverySpec, SnapshotState},
    query::Queries,
};
use holdfast_core::{ErrorKind, SnapshotId, SourceRef};

/// Longest text in what a recovery aims at, in bytes: names of restore points have 63.
const TARGET_TEXT_MAX: usize = 128;
/// Most tablespaces that are sent elsewhere: more than anybody has.
const TABLESPACES_MAX: usize = 1000;
/// Longest directory, or tablespace with its directory, in bytes: PATH_MAX, twice where a tablespace is named by its place.
const PATH_MAX: usize = 4096;

/// Refuses what no agent could restore.
pub(super) fn check<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source_name: &SourceRef,
    spec: &ClusterRestoreSpec,
) -> Outcome<()> {
    check_backup(cx, source_name, spec.snapshot, spec.recovery.as_ref())?;
    let is_long = spec.tablespaces.len() > TABLESPACES_MAX
        || spec.tablespaces.iter().any(|text| text.len() > 2 * PATH_MAX)
        || spec.target.len() > PATH_MAX
        || spec.action.len() > TARGET_TEXT_MAX;
    if is_long {
        return refuse(
            ErrorKind::TooLarge,
            format!(
                "a restore can relocate at most {TABLESPACES_MAX} tablespaces, and a path must not exceed \
                 {PATH_MAX} bytes"
            ),
        );
    }
    Ok(())
}

/// Refuses snapshots that cannot be restored.
pub(super) fn check_visible<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source_name: &SourceRef,
    id: SnapshotId,
) -> Outcome<()> {
    let snapshot = cx.txn.snapshot(id)?;
    let is_visible = snapshot
        .as_ref()
        .is_some_and(|s| s.state == SnapshotState::Visible && s.source == *source_name);
    if !is_visible {
        return refuse(
            ErrorKind::NotFound,
            format!("there is no snapshot {id} of {source_name} to restore"),
        );
    }
    Ok(())
}

/// Refuses snapshots that are no cluster's, and aims beyond their bounds.
pub(super) fn check_backup<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source_name: &SourceRef,
    id: SnapshotId,
    recovery: Option<&RecoverySpec>,
) -> Outcome<()> {
    check_visible(cx, source_name, id)?;
    let is_postgres = cx
        .txn
        .source(source_name)?
        .is_none_or(|source| source.postgres.is_some());
    if !is_postgres {
        return refuse(
            ErrorKind::Invalid,
            format!("source {source_name} is not a PostgreSQL cluster"),
        );
    }
    let texts = recovery
        .iter()
        .flat_map(|to| [&to.target, &to.value, &to.timeline]);
    if texts.into_iter().any(|text| text.len() > TARGET_TEXT_MAX) {
        return refuse(
            ErrorKind::TooLarge,
            format!("a recovery target must not exceed {TARGET_TEXT_MAX} bytes"),
        );
    }
    Ok(())
}
