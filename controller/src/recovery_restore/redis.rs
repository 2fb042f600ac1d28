//! Selects the base and the replay for a continuous Redis source. The agent verifies both against the signed snapshot.

use super::{Bounds, COMPARED_MAX, candidates, shrinkage, work::Kind};
use crate::{
    catalog::{
        Queries,
        model::{Job, JobWork, RecoveryPoint, RestoreStep, Snapshot, Source},
        ranges::{RangeQueries as _, add_range},
    },
    error::Result,
    tail_spans::TailSpans,
};
use holdfast_core::UnixMillis;
use serde_json::{Value, json};

/// The snapshot to restore, and the `replay` option unless the snapshot is restored alone.
pub(super) fn select(
    view: &impl Queries,
    tails: &TailSpans,
    source: &Source,
    step: &RestoreStep,
    bounds: Bounds,
    warnings: &mut Vec<String>,
) -> Result<(Snapshot, Option<Value>)> {
    let mut found = candidates(view, &source.source, bounds, COMPARED_MAX, warnings)?;
    // A newer snapshot that is not a base may come from a former primary.
    if let Some(index) = found.iter().position(|snapshot| snapshot.position.is_some())
        && index > 0
        && stored_until(view, tails, &found[index])? >= Some(found[0].started_at)
    {
        found.drain(..index);
    }
    let stream = |snapshot: &Snapshot| snapshot.position.map(|position| position.stream);
    let ids: Vec<_> = found
        .iter()
        .map(|snapshot| (snapshot.id, stream(snapshot)))
        .collect();
    let snapshot = shrinkage::select(found, Kind::Redis, step.accept_loss, warnings);
    let mut skipped = ids.iter().take_while(|(id, _)| *id != snapshot.id).peekable();
    let has_lost_data = skipped.peek().is_some();
    // The stream contains the commands that deleted the data.
    if skipped.any(|(_, other)| *other == stream(&snapshot)) {
        return Ok((snapshot, None));
    }
    Ok((snapshot, Some(replay(bounds, step.accept_loss || has_lost_data))))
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

/// Whether a job replays a Redis stream.
pub(crate) fn replays(work: &JobWork) -> bool {
    let JobWork::RestoreSource(spec) = work else {
        return false;
    };
    serde_json::from_str::<Value>(&spec.options).is_ok_and(|options| options["replay"].is_object())
}

/// The time before which the agent restored every command.
pub(super) fn replayed_until(job: &Job) -> Option<UnixMillis> {
    let mut findings = job.outcome.as_ref()?.findings.iter();
    let finding = findings.find(|finding| finding.what == RecoveryPoint::FINDING)?;
    let time: jiff::Timestamp = finding.why.parse().ok()?;
    time.as_millisecond().try_into().ok()
}
