//! Runs the test restore of a snapshot whose source kind has its own restorer, such as Redis or Git.

use super::files::{check_space, check_trees};
use holdfast_core::{ErrorKind, Fault, HasKind as _, Result};
use holdfast_engine::{
    driver::STREAM_NOT_TESTED,
    job_context::JobContext,
    restore_job,
    test_restore::{findings::Findings, scratch::Scratch, verdict},
};
use holdfast_proto::v1::{JobResult, TestReport};
use holdfast_restore::{
    Progress, Snapshot,
    restorer::{self, Restorer},
};
use std::sync::Arc;

/// Runs the restorer's test. Only corrupt data yields a failed verdict. Any other error is a problem of this host and
/// is returned without a verdict.
pub(super) async fn run(
    context: &JobContext,
    restorer: Box<dyn Restorer>,
    snapshot: &Snapshot,
    scratch: &Scratch,
) -> Result<JobResult> {
    check_space(snapshot, scratch)?;
    let progress = Arc::new(Progress::default());
    let options = restore_job::options(context, &progress, false);
    let (outcome, restore_ms) = tokio::select! {
        outcome = scratch.time_restore(restorer::test(restorer, snapshot, scratch.fd_path(), options)) => outcome,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    let mut findings = Findings::default();
    // `progress.bytes()` returns the completed and the total bytes.
    let report = TestReport {
        bytes: progress.bytes().0,
        restore_ms,
        ..TestReport::default()
    };
    match outcome {
        Ok(restorer::Report {
            summary,
            notes,
            counts,
            ..
        }) => {
            findings.checked("load", 0, summary);
            if counts.contains_key(STREAM_NOT_TESTED) {
                // The controllers recognise this name, and test a newer snapshot.
                findings.not_run("stream", "it was not compared with the snapshot");
            }
            check_trees(context, snapshot, scratch, &mut findings).await?;
            Ok(verdict::completed(TestReport { notes, ..report }, findings))
        }
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(verdict::failed(report, findings, &error)),
        Err(error) => Err(Fault::from(error)),
    }
}
