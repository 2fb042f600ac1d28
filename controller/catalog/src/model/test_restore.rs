//! The parameters, reports and summaries of test restores.

use super::{Job, JobWork, Recovered, RecoverySpec, Source, TableRows, TestCheck, names::wire_names};
use crate::actor::Actor;
use holdfast_core::{JobId, Name, SnapshotId, UnixMillis};
use serde::{Deserialize, Serialize};

/// How long a successful test restore counts as evidence that the source can be restored.
const TEST_AGE_MAX_MS: u64 = 90 * 24 * 3600 * 1000;

impl Source {
    /// Whether its last test restore passed, and is recent enough to count.
    #[must_use]
    pub fn is_tested(&self, now: UnixMillis) -> bool {
        self.last_test
            .as_ref()
            .is_some_and(|test| test.verdict == Verdict::Ok && now.saturating_sub(test.at) <= TEST_AGE_MAX_MS)
    }
}

impl Job {
    /// Whether this is a test restore that neither a user nor a policy requested.
    #[must_use]
    pub fn is_automatic_test(&self) -> bool {
        matches!(self.work, JobWork::TestRestore(_)) && self.requested_by == Actor::System.to_string()
    }
}

/// The parameters of a test restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestoreSpec {
    pub snapshot: SnapshotId,
    /// The point to which PostgreSQL recovers; `None` for the end of the backup.
    pub recovery: Option<RecoverySpec>,
}

/// The overall result of a test restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The server recovered, and the checks found no problem.
    Ok,
    /// The server recovered, but the checks found problems.
    Findings,
    /// The server did not start or did not recover.
    Failed,
}

wire_names!(Verdict { Ok = "ok", Findings = "findings", Failed = "failed" });

/// The full report of a test restore; see `TestReport` in types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct TestReport {
    pub verdict: Verdict,
    pub recovered: Option<Recovered>,
    pub checks: Vec<TestCheck>,
    pub databases: u32,
    pub tables: u64,
    pub rows: u64,
    pub largest: Vec<TableRows>,
    pub findings: u64,
    pub bytes: u64,
    pub restore_ms: u64,
    pub recover_ms: u64,
    pub check_ms: u64,
    pub server_version: String,
    pub notes: Vec<String>,
}

/// The summary of a test restore that is stored with its snapshot and source; see types.proto.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "each field is documented where it is defined, in types.proto"
)]
pub struct TestSummary {
    pub job: JobId,
    pub snapshot: SnapshotId,
    pub agent: Name,
    pub verdict: Verdict,
    pub at: UnixMillis,
    pub duration_ms: u64,
    pub recovered: Option<Recovered>,
    pub databases: u32,
    pub tables: u64,
    pub rows: u64,
    pub findings: u64,
    pub not_run: Vec<String>,
}

impl TestSummary {
    /// Summarises a report.
    #[must_use]
    pub fn of(report: &TestReport, job: JobId, snapshot: SnapshotId, agent: &Name, at: UnixMillis) -> Self {
        let not_run = report
            .checks
            .iter()
            .filter(|check| check.state == TestCheck::NOT_RUN);
        Self {
            job,
            snapshot,
            agent: agent.clone(),
            verdict: report.verdict,
            at,
            duration_ms: report.restore_ms + report.recover_ms + report.check_ms,
            recovered: report.recovered.clone(),
            databases: report.databases,
            tables: report.tables,
            rows: report.rows,
            findings: report.findings,
            not_run: not_run.map(|check| check.name.clone()).collect(),
        }
    }
}
