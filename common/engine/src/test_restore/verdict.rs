//! Builds the verdict of a test restore, and separates failures of the snapshot from failures of the host.

use super::findings::Findings;
use holdfast_core::ErrorKind;
use holdfast_proto::v1::{JobResult, TestReport};
use holdfast_restore::RestoreError;

/// The number of characters kept from the start and from the end of a long error. The end is where a server's log gives
/// the reason.
const ERROR_HEAD_LEN: usize = 200;
const ERROR_TAIL_LEN: usize = 700;

/// The result for a restore that finished and was checked.
pub fn completed(report: TestReport, findings: Findings) -> JobResult {
    let verdict = if findings.count == 0 { "ok" } else { "findings" };
    job_result(report, findings, verdict, String::new())
}

/// The result for a test that failed with an error: the snapshot could not be restored, or its server did not recover.
pub fn failed(report: TestReport, findings: Findings, reason: &RestoreError) -> JobResult {
    incomplete(report, findings, &reason.to_string())
}

/// The result for a test that failed for the given reason, such as missing files.
pub fn incomplete(report: TestReport, mut findings: Findings, reason: &str) -> JobResult {
    // The failure itself counts as a finding, but is not listed.
    findings.count += 1;
    job_result(report, findings, "failed", shortened(reason))
}

/// Shortens a long error message by omitting its middle.
pub fn shortened(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= ERROR_HEAD_LEN + ERROR_TAIL_LEN {
        return text.to_owned();
    }
    let head: String = chars[..ERROR_HEAD_LEN].iter().collect();
    let tail: String = chars[chars.len() - ERROR_TAIL_LEN..].iter().collect();
    format!("{head} … {tail}")
}

fn job_result(report: TestReport, findings: Findings, verdict: &str, error: String) -> JobResult {
    let is_failed = verdict == "failed";
    JobResult {
        state: if is_failed { "failed" } else { "succeeded" }.into(),
        error_kind: if is_failed {
            ErrorKind::Corrupt.as_str().into()
        } else {
            String::new()
        },
        error,
        test: Some(TestReport {
            verdict: verdict.into(),
            findings: findings.count,
            checks: findings.checks,
            ..report
        }),
        findings: findings.listed,
        ..JobResult::default()
    }
}

/// Whether a failure is caused by the snapshot or its journal. Failures of the host, the connection to the controllers
/// or the request say nothing about the snapshot.
pub fn is_snapshot_fault(error: &RestoreError) -> bool {
    match error {
        RestoreError::Missing { .. } | RestoreError::Damaged { .. } | RestoreError::BadTree(_) => true,
        RestoreError::At { source, .. } => is_snapshot_fault(source),
        _ => false,
    }
}
