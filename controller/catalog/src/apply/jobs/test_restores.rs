//! Records the results of test restores.

use crate::{
    apply::{Context, Outcome},
    command::Reply,
    keys,
    kv::Read,
    level,
    model::{Job, JobOutcome, JobWork, SnapshotState, TestSummary, Verdict},
    query::Queries,
};
use holdfast_core::SourceRef;
use holdfast_policy::Timing;

/// The number of test restores whose measurements a source retains.
const TIMINGS_MAX: usize = 8;

/// Adds the measurements of a test restore to its source, if that still exists.
pub(crate) fn record_timing<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    timing: Timing,
) -> Outcome {
    if let Some(mut source) = cx.txn.source(name)? {
        source.timings.insert(0, timing);
        source.timings.truncate(TIMINGS_MAX);
        cx.txn.put(keys::source(name), &source)?;
    }
    Ok(Reply::Done)
}

/// Stores the verdict of a test restore in the records of its snapshot and source, if they still exist.
pub(super) fn record_verdict<R: Read>(
    cx: &mut Context<'_, '_, R>,
    job: &Job,
    outcome: &JobOutcome,
) -> Outcome<()> {
    let (JobWork::TestRestore(spec), Some(report)) = (&job.work, &outcome.test) else {
        return Ok(());
    };
    let mut summary = TestSummary::of(report, job.id, spec.snapshot, &job.agent, cx.now);
    let records_damage = level::in_force(&*cx.txn)? >= level::KNOWN_DAMAGE;
    if records_damage {
        summary.record_damage(report, &outcome.findings);
    }
    if let Some(mut snapshot) = cx.txn.snapshot(spec.snapshot)? {
        snapshot.last_test = Some(summary.clone());
        cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
    }
    if let Some(mut source) = cx.txn.source(&job.source)? {
        let earlier = source.newer_failed_test.take();
        let earlier = earlier.or(source.last_test.replace(summary).map(Box::new));
        if let Some(failed) =
            earlier.filter(|test| records_damage && test.verdict != Verdict::Ok && !test.is_data_intact)
            && let (Some(bad), Some(tested)) =
                (cx.txn.snapshot(failed.snapshot)?, cx.txn.snapshot(spec.snapshot)?)
            && bad.state == SnapshotState::Visible
            && bad.sequence > tested.sequence
        {
            source.newer_failed_test = Some(failed);
        }
        cx.txn.put(keys::source(&job.source), &source)?;
    }
    Ok(())
}
