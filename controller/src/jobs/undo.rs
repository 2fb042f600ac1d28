//! Completes the job of `RunUndo` when it is offered. These parts change with every backup, so an approval cannot cover them.

use crate::{
    catalog::{
        CatalogView,
        model::{Job, SourceRestoreSpec},
    },
    error::Result,
    selection::{SnapshotFacts, eligible_snapshots},
    wire::wire_source_restore,
};
use holdfast_core::{Generation, UnixMillis};
use holdfast_policy::selection::planner::{self, Facts};
use holdfast_proto::v1;
use serde_json::{Map, json};

/// An undo that has waited this long is refused, because the user may have repaired the data in another way.
const WAIT_MAX_MS: u64 = 10 * 60_000;

pub(super) fn offer(
    view: &CatalogView,
    job: &Job,
    spec: &SourceRestoreSpec,
    now: UnixMillis,
) -> Result<v1::SourceRestoreSpec> {
    let mut snapshots = eligible_snapshots(view, &job.source, |_| true)?;
    let generation = snapshots
        .first()
        .map(|newest| Generation::of_snapshot(newest.sequence));
    snapshots.retain(|snapshot| Some(Generation::of_snapshot(snapshot.sequence)) == generation);
    let facts = Vec::from_iter(
        SnapshotFacts::read(view, &job.source)?
            .candidates(&snapshots)
            .into_iter()
            .map(Facts::from),
    );
    let bases = Vec::from_iter(
        planner::all_bases(&facts)
            .into_iter()
            .map(|index| snapshots[index].id),
    );
    let mut options: Map<_, _> = serde_json::from_str(&spec.options).unwrap_or_default();
    options.insert("bases".into(), json!(bases));
    options.insert(
        "is_overdue".into(),
        json!(!spec.dry_run && now.saturating_sub(job.created_at) > WAIT_MAX_MS),
    );
    Ok(v1::SourceRestoreSpec {
        options: json!(options).to_string(),
        ..wire_source_restore(spec)
    })
}
