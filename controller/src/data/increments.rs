//! Decides whether the catalog's records allow a backup to be an increment, which takes data from its parent without
//! reading it.

use crate::{
    catalog::{
        Queries,
        model::{Snapshot, Verdict},
    },
    error::Result,
};

/// Returns why a backup with this parent must not be an increment, or `None` if it may be one.
pub(super) fn full_read_reason(view: &impl Queries, parent: Option<&Snapshot>) -> Result<Option<String>> {
    let Some(parent) = parent else {
        return Ok(Some("there is no previous snapshot".into()));
    };
    let has_failed_test = (parent.last_test.as_ref()).is_some_and(|test| test.verdict == Verdict::Failed);
    let reason = if view.shortfall(&parent.source)?.has_missed_changes() {
        return Ok(Some(format!(
            "increments are off because one missed a change; `holdfastctl retention accept {}` turns them on",
            parent.source
        )));
    } else if (view.damaged_roots(&parent.source)?.iter()).any(|damage| damage.noted_at >= parent.started_at)
    {
        "stored data of this source was lost"
    } else if parent.partial {
        "the previous snapshot is partial"
    } else if parent.anomaly.is_some() {
        "the previous snapshot is suspect"
    } else if has_failed_test {
        "the previous snapshot failed its test restore"
    } else if !parent.is_assessed {
        "the previous snapshot was imported from a store"
    } else {
        return Ok(None);
    };
    Ok(Some(reason.into()))
}
