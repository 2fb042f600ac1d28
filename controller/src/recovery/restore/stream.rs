//! Selects the base snapshot and the replay options for a source with a stream. A base is a snapshot with a stream
//! position, from which recorded commands can be replayed. The agent verifies both against the signed snapshot.

use super::{SourceRestore, choice::SnapshotChoice};
use crate::{
    catalog::{
        Queries,
        model::{Job, JobWork, Snapshot, Source},
        query::ranges::{RangeQueries as _, Span, add_range},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
};
use holdfast_core::{Code, UnixMillis};
use holdfast_policy::selection::planner::StreamUse;
use serde_json::{Value, json};

/// Returns the snapshot to restore and the `replay` option, which is `None` if the snapshot is restored without replay.
pub(super) fn select(
    view: &impl Queries,
    tails: &TailSpans,
    restore: &SourceRestore<'_>,
    warnings: &mut Vec<String>,
) -> Result<(Snapshot, Option<Value>)> {
    let mut choice = SnapshotChoice::for_step(view, restore.source, restore.bounds, restore.settings)?;
    let spans = spans(view, tails, restore.source)?;
    for (facts, snapshot) in choice.inputs.iter_mut().zip(&choice.snapshots) {
        facts.started_at = snapshot.started_at;
        facts.stream = snapshot.position.map(|position| position.stream);
        facts.replays_from = snapshot.state_at;
        facts.replays_until = end_of_span(&spans, snapshot);
    }
    let (index, plan) = choice.select(warnings)?;
    let options = match plan.stream {
        StreamUse::ToTarget => Some(replay(restore, restore.may_end_early)),
        StreamUse::ToItsEnd => Some(replay(restore, true)),
        StreamUse::None => None,
    };
    Ok((choice.snapshots.swap_remove(index), options))
}

/// The JSON of `ReplayOptions` in `holdfast-restore`.
pub(super) fn replay(restore: &SourceRestore<'_>, accept_loss: bool) -> Value {
    json!({"until": restore.bounds.target, "accept_loss": accept_loss, "if_possible": true})
}

/// The time of the last record that can be replayed after a snapshot; `None` if the snapshot is not a base.
pub(super) fn stored_until(
    view: &impl Queries,
    tails: &TailSpans,
    base: &Snapshot,
) -> Result<Option<UnixMillis>> {
    let Some(source) = view.source(&base.source)?.filter(|_| base.position.is_some()) else {
        return Ok(None);
    };
    Ok(end_of_span(&spans(view, tails, &source)?, base))
}

fn end_of_span(spans: &[Span], base: &Snapshot) -> Option<UnixMillis> {
    let position = base.position?;
    spans
        .iter()
        .find(|span| span.contains(position))
        .map(|span| span.range.last_time)
}

/// The stored parts of a source's streams, including the stream tail.
fn spans(view: &impl Queries, tails: &TailSpans, source: &Source) -> Result<Vec<Span>> {
    let mut spans = view.spans(source)?;
    let expired = source.journal.as_ref().and_then(|journal| journal.expired);
    for range in tails.get(&source.source, source.generation()) {
        add_range(&mut spans, range, expired);
    }
    Ok(spans)
}

/// The options that [`replay`] has given a job; `None` if it replays no stream.
fn replay_of(work: &JobWork) -> Option<Value> {
    let JobWork::RestoreSource(spec) = work else {
        return None;
    };
    let mut options = serde_json::from_str::<Value>(&spec.options).ok()?;
    Some(options.get_mut("replay")?.take()).filter(Value::is_object)
}

/// The time at which a job stops replaying a stream, if it has a target.
pub(crate) fn target_of(work: &JobWork) -> Option<UnixMillis> {
    replay_of(work)?["until"].as_u64()
}

/// Whether a job replays a stream.
pub(crate) fn replays(work: &JobWork) -> bool {
    replay_of(work).is_some()
}

/// The time before which the agent restored every command. The agent reports it as the text of a finding in the job's
/// outcome.
pub(super) fn replayed_until(job: &Job) -> Option<UnixMillis> {
    let mut findings = job.outcome.as_ref()?.findings.iter();
    let finding = findings.find(|finding| finding.code() == Code::RecoveryPoint)?;
    let time: jiff::Timestamp = finding.why.parse().ok()?;
    time.as_millisecond().try_into().ok()
}
