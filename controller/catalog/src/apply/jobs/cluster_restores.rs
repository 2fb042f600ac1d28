//! Validates requests to restore a physical PostgreSQL backup.

use crate::{
    apply::{Context, Outcome, refuse},
    kv::Read,
    model::{ClusterRestoreSpec, RecoverySpec, SnapshotState},
    query::Queries,
};
use holdfast_core::{SnapshotId, SourceRef};

/// Maximum length of each string in a recovery target, in bytes. Restore point names have at most 63.
const TARGET_TEXT_MAX: usize = 128;
/// Maximum number of relocated tablespaces; far more than any real cluster has.
const TABLESPACES_MAX: usize = 1000;
/// Maximum length of a directory path, in bytes. A tablespace mapping may be twice as long, because it can identify the
/// tablespace by its old path.
const PATH_MAX: usize = 4096;

/// Refuses a request that no agent could execute.
pub(super) fn check<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source_name: &SourceRef,
    spec: &ClusterRestoreSpec,
) -> Outcome<()> {
    check_backup(cx, source_name, spec.snapshot, spec.recovery.as_ref())?;
    let is_too_large = spec.tablespaces.len() > TABLESPACES_MAX
        || spec.tablespaces.iter().any(|text| text.len() > 2 * PATH_MAX)
        || spec.target.len() > PATH_MAX
        || spec.action.len() > TARGET_TEXT_MAX;
    if is_too_large {
        return refuse::too_large(format!(
            "a restore can relocate at most {TABLESPACES_MAX} tablespaces, and a path must not exceed \
             {PATH_MAX} bytes"
        ));
    }
    Ok(())
}

/// Refuses a snapshot that is not visible or belongs to another source.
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
        return refuse::not_found(format!("there is no snapshot {id} of {source_name} to restore"));
    }
    Ok(())
}

/// Refuses a snapshot that is not a PostgreSQL backup, and a recovery target that is too long.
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
        // If the source has no record, its kind is unknown and the request is allowed.
        .is_none_or(|source| source.postgres.is_some());
    if !is_postgres {
        return refuse::invalid(format!("source {source_name} is not a PostgreSQL cluster"));
    }
    let texts = recovery
        .iter()
        .flat_map(|spec| [&spec.target, &spec.value, &spec.timeline]);
    if texts.into_iter().any(|text| text.len() > TARGET_TEXT_MAX) {
        return refuse::too_large(format!(
            "a recovery target must not exceed {TARGET_TEXT_MAX} bytes"
        ));
    }
    Ok(())
}
