//! Records the results of test restores.

use crate::{
    apply::{Context, Outcome},
    keys,
    kv::Read,
    model::{Job, JobOutcome, JobWork, TestSummary},
    query::Queries,
};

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
