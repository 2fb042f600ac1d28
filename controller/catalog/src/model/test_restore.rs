//! The parameters, reports and summaries of test restores.

use super::{
    Finding, Job, JobWork, Recovered, RecoverySpec, Source, TableRows, TestCheck, names::wire_names,
};
use crate::model::Purpose;
use holdfast_core::{Code, JobId, Name, SnapshotId, UnixMillis};
use holdfast_job::{gap, stored::DAMAGE_LEN_MAX};
use serde::{Deserialize, Serialize};

/// How long a successful test restore counts as evidence that the source can be restored.
const TEST_AGE_MAX_MS: u64 = 90 * 24 * 3600 * 1000;
/// The checks whose findings do not concern the snapshot's data.
const SCHEMA_CHECKS: [&str; 2] = ["indexes", "constraints"];

impl Source {
    /// Whether its last test restore passed, and is recent enough to count.
    pub fn is_tested(&self, now: UnixMillis) -> bool {
        (self.newer_failed_test.as_deref())
            .or(self.last_test.as_ref())
            .is_some_and(|test| test.verdict == Verdict::Ok && now.saturating_sub(test.at) <= TEST_AGE_MAX_MS)
    }
}

impl Job {
    /// Whether this is a test restore that neither a user nor a policy requested.
    pub fn is_automatic_test(&self) -> bool {
        matches!(self.work, JobWork::TestRestore(_)) && self.purpose() == Purpose::Automatic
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
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub damage: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_data_intact: bool,
}

impl TestSummary {
    /// Summarises a report.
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
            damage: String::new(),
            is_data_intact: false,
        }
    }

    /// The part from which the gaps of its snapshot are derived.
    pub fn result(&self) -> gap::Test<'_> {
        gap::Test {
            verdict: self.verdict.as_str(),
            damage: &self.damage,
            is_data_intact: self.is_data_intact,
        }
    }

    /// Records what the findings say about the snapshot's data, because their job expires before the snapshot.
    pub(crate) fn record_damage(&mut self, report: &TestReport, findings: &[Finding]) {
        if self.verdict != Verdict::Findings {
            return;
        }
        let about_data = (findings.iter())
            .filter(|finding| {
                !finding.is_note()
                    && !matches!(finding.code(), Code::Schema | Code::LaterWal | Code::TestHost)
            })
            .map(|finding| format!("{}: {}", finding.what, finding.why));
        let text = about_data.collect::<Vec<_>>().join("; ");
        self.damage = text.chars().take(DAMAGE_LEN_MAX).collect();
        self.is_data_intact = text.is_empty() && !findings.is_empty() && report.has_passed_data_checks();
    }
}

impl TestReport {
    /// Whether only checks of the schema have findings. A job lists only its first findings, so they cannot show this.
    pub fn has_passed_data_checks(&self) -> bool {
        (self.checks.iter()).all(|check| check.state != "findings" || SCHEMA_CHECKS.contains(&&*check.name))
    }
}
