//! Records the results of test restores.

use crate::{
    apply::{Context, Outcome},
    command::Reply,
    keys,
    kv::Read,
    model::{Job, JobOutcome, JobWork, TestSummary},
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
    let summary = TestSummary::of(report, job.id, spec.snapshot, &job.agent, cx.now);
    if let Some(mut snapshot) = cx.txn.snapshot(spec.snapshot)? {
        snapshot.last_test = Some(summary.clone());
        cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
    }
    if let Some(mut source) = cx.txn.source(&job.source)? {
        source.last_test = Some(summary);
        cx.txn.put(keys::source(&job.source), &source)?;
    }
    Ok(())
}
