//! Queries for suspect snapshots, and for the earlier snapshots that are retained because of them.
//!
//! `holdfast_policy::History` assesses each snapshot when it is committed. This module reads the results.

use crate::{
    catalog::{
        Queries,
        model::{Incident, RunStats, Snapshot, SnapshotState},
        paged,
    },
    error::Result,
    selection::AcceptedLoss,
};
use holdfast_core::{SnapshotId, SourceRef};
use holdfast_policy::{Anomaly, FileCountBaseline};
use std::collections::BTreeMap;

/// Maximum time for which an incident suspends the expiry of WAL and streams. The hold is limited because a journal
/// keeps growing, unlike a retained snapshot.
const JOURNAL_HOLD_MS: u64 = 30 * 24 * 3600 * 1000;

/// Returns the visible snapshots of a source that are suspect and that no operator has accepted, each with the reason.
pub(crate) fn unaccepted(view: &impl Queries, source: &SourceRef) -> Result<BTreeMap<SnapshotId, String>> {
    let visible = paged(|after, limit| view.snapshots_of(source, after, limit))
        .select(|snapshot| (snapshot.state == SnapshotState::Visible).then_some(snapshot))?;
    unaccepted_among(view, source, &visible)
}

/// Like `unaccepted`, for snapshots that the caller has already read.
pub(crate) fn unaccepted_among(
    view: &impl Queries,
    source: &SourceRef,
    newest_first: &[Snapshot],
) -> Result<BTreeMap<SnapshotId, String>> {
    let accepted_loss = AcceptedLoss::read(view, source)?;
    let (mut baseline, mut suspects) = (FileCountBaseline::default(), BTreeMap::new());
    for snapshot in newest_first.iter().rev() {
        if let Some(anomaly) = snapshot.anomaly {
            suspects.insert(snapshot.id, anomaly.to_string());
        } else if !snapshot.is_assessed {
            // Snapshots from older Holdfast versions have no assessment, so compare only their file counts, as those
            // versions did. Imported snapshots have no statistics, and thus no count.
            let files = (snapshot.stats != RunStats::default()).then_some(snapshot.stats.files);
            if accepted_loss.covers(snapshot) {
                baseline.accept(files);
            } else if baseline.note(snapshot.finished_at, files) {
                suspects.insert(snapshot.id, "most of the files are missing".into());
            }
        } else {
            baseline.accept(Some(snapshot.stats.files));
        }
    }
    Ok(suspects)
}

/// Returns the anomalies of a source that await an operator's decision, oldest first. They are stored in the source's
/// `shortfall` record.
pub(crate) fn incidents(view: &impl Queries, source: &SourceRef) -> Result<Vec<Incident>> {
    Ok((view.shortfall(source)?.anomalies).map_or_else(Vec::new, |found| found.incidents))
}

/// Whether the journal's expiry is suspended, so that the moment before an anomaly stays recoverable. This requires
/// that the last good snapshot before the oldest incident still exists, and ends after `JOURNAL_HOLD_MS`. Missed
/// changes are always listed first, so they have a hold of their own.
pub(crate) fn holds_journal(view: &impl Queries, source: &SourceRef) -> Result<bool> {
    let now = view.catalog_time()?;
    let (missed, others): (Vec<Incident>, Vec<Incident>) = (incidents(view, source)?.into_iter())
        .partition(|incident| incident.anomaly == Anomaly::MissedChanges);
    for first in missed.first().into_iter().chain(others.first()) {
        let base = first.last_good.map(|id| view.snapshot(id)).transpose()?.flatten();
        if base.is_some() && now.saturating_sub(first.since) < JOURNAL_HOLD_MS {
            return Ok(true);
        }
    }
    Ok(false)
}
