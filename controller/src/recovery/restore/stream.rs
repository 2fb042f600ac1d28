//! Selects the base snapshot and the replay options for a source with a stream. A base is a snapshot with a stream
//! position, from which recorded commands can be replayed. The agent verifies both against the signed snapshot.

use super::{Bounds, SourceRestore, choice::SnapshotChoice};
use crate::{
    catalog::{
        Queries,
        model::{Job, JobWork, RecoveryPoint, Snapshot},
        query::ranges::{RangeQueries as _, add_range},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
};
use holdfast_core::UnixMillis;
use holdfast_policy::selection::Flaw;
use serde_json::{Value, json};

/// Returns the snapshot to restore and the `replay` option, which is `None` if the snapshot is restored without replay.
pub(super) fn select(
    view: &impl Queries,
    tails: &TailSpans,
    restore: &SourceRestore<'_>,
    warnings: &mut Vec<String>,
) -> Result<(Snapshot, Option<Value>)> {
    let mut choice = SnapshotChoice::for_step(view, restore.source, restore.bounds, restore.settings)?;
    // A newer snapshot that is not a base may come from a former primary. Prefer the newest base if its stream reaches
    // at least the start of that snapshot.
    let base = choice.usable().find(|(_, snapshot)| snapshot.position.is_some());
    let newest = choice.usable().next();
    if let (Some((index, base)), Some((newest_index, newest))) = (base, newest)
        && index > newest_index
        && stored_until(view, tails, base)? >= Some(newest.started_at)
    {
        let older: Vec<usize> = (index..choice.snapshots.len()).collect();
        choice.restrict(&older);
    }
    let (index, selection) = choice.select(warnings)?;
    let snapshot = choice.snapshots[index].clone();
    let stream = |snapshot: &Snapshot| snapshot.position.map(|position| position.stream);
    let mut emptied = (selection.skipped.iter())
        .filter(|(_, flaw)| matches!(flaw, Flaw::Shrunk | Flaw::Anomaly))
        .peekable();
    let has_lost_data = emptied.peek().is_some();
    // If a newer snapshot of the same stream has lost data, the stream contains the commands that deleted it. Replaying
    // them would repeat the loss.
    if emptied.any(|(other, _)| stream(&choice.snapshots[*other]) == stream(&snapshot)) {
        return Ok((snapshot, None));
    }
    Ok((
        snapshot,
        Some(replay(restore.bounds, restore.may_end_early || has_lost_data)),
    ))
}

/// The JSON of `ReplayOptions` in `holdfast-restore`.
pub(super) fn replay(bounds: Bounds, accept_loss: bool) -> Value {
    json!({"until": bounds.target, "accept_loss": accept_loss, "if_possible": true})
}

/// The time of the last record that can be replayed after a snapshot; `None` if the snapshot is not a base.
pub(super) fn stored_until(
    view: &impl Queries,
    tails: &TailSpans,
    base: &Snapshot,
) -> Result<Option<UnixMillis>> {
    let (Some(position), Some(source)) = (base.position, view.source(&base.source)?) else {
        return Ok(None);
    };
    let mut spans = view.spans(&source)?;
    let expired = source.journal.as_ref().and_then(|journal| journal.expired);
    for range in tails.get(&source.source, source.generation()) {
        add_range(&mut spans, range, expired);
    }
    let span = spans.iter().find(|span| span.contains(position));
    Ok(span.map(|span| span.range.last_time))
}

/// The time at which a job stops replaying a stream, if it has a target.
pub(crate) fn target_of(work: &JobWork) -> Option<UnixMillis> {
    let JobWork::RestoreSource(spec) = work else {
        return None;
    };
    serde_json::from_str::<Value>(&spec.options).ok()?["replay"]["until"].as_u64()
}

/// Whether a job replays a stream.
pub(crate) fn replays(work: &JobWork) -> bool {
    let JobWork::RestoreSource(spec) = work else {
        return false;
    };
    serde_json::from_str::<Value>(&spec.options).is_ok_and(|options| options["replay"].is_object())
}

/// The time before which the agent restored every command. The agent reports it as the text of a finding in the job's
/// outcome.
pub(super) fn replayed_until(job: &Job) -> Option<UnixMillis> {
    let mut findings = job.outcome.as_ref()?.findings.iter();
    let finding = findings.find(|finding| finding.what == RecoveryPoint::FINDING)?;
    let time: jiff::Timestamp = finding.why.parse().ok()?;
    time.as_millisecond().try_into().ok()
}
