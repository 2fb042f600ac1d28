//! Completes the job of `RunUndo` when it is offered. These parts change with every backup, so an approval cannot cover them.

use crate::{
    catalog::{CatalogView, model::Job},
    error::Result,
    lineage::lineage_of,
    selection::{SnapshotFacts, eligible_snapshots},
    wire::Convert as _,
};
use holdfast_core::{Generation, UnixMillis};
use holdfast_job::undo::Undo;
use holdfast_policy::selection::planner::{self, Facts};
use holdfast_proto::v1;
use serde_json::json;

/// An undo that has waited this long is refused, because the user may have repaired the data in another way.
const WAIT_MAX_MS: u64 = 10 * 60_000;

pub(super) fn offer(view: &CatalogView, job: &Job, undo: &Undo, now: UnixMillis) -> Result<v1::UndoWork> {
    let mut snapshots = eligible_snapshots(view, &job.source, |_| true)?;
    // The generations whose WAL the newest snapshot's has inherited provide bases too.
    if let Some(newest) = snapshots.first() {
        let mut first = Generation::of_snapshot(newest.sequence);
        let last = first;
        while first.0 > 0 && lineage_of(view, &job.source, first)?.inheritance().is_some() {
            first = Generation(first.0 - 1);
        }
        snapshots
            .retain(|snapshot| (first.0..=last.0).contains(&Generation::of_snapshot(snapshot.sequence).0));
    }
    let facts = Vec::from_iter(
        SnapshotFacts::read(view, &job.source)?
            .candidates(&snapshots)
            .into_iter()
            .map(Facts::from),
    );
    let bases = planner::all_bases(&facts).into_iter();
    Ok(v1::UndoWork {
        request: json!(undo).to_string(),
        bases: bases.map(|index| snapshots[index].id.convert()).collect(),
        is_overdue: undo.commits() && now.saturating_sub(job.created_at) > WAIT_MAX_MS,
    })
}
