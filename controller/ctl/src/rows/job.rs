//! The JSON and table form of jobs.

use super::{ClusterReportRow, Stats, TestReportRow, limits::LimitsRow, or_dash};
use crate::output::{columns, short_time};
use holdfast_client::{restore::Resolved, row};
use holdfast_core::{Code, JobId, SnapshotId, SourceRef};
use holdfast_job::{
    finding::Finding,
    restore::{Destination, Point},
};
use holdfast_proto::{job_state, v1};
use serde::Serialize;

row! {
    /// A job, as `get jobs` lists it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct JobRow {
        pub(crate) id: JobId,
        pub(crate) kind: String,
        /// `kind`, or more precisely a dry run, an undo, its preview or a search for events.
        pub(crate) work: String,
        pub(crate) source: SourceRef,
        pub(crate) agent: String,
        pub(crate) state: String,
        pub(crate) attempt: u32,
        pub(crate) snapshot: Option<SnapshotId>,
        pub(crate) error: Option<String>,
        pub(crate) error_kind: Option<String>,
        requested_by: String,
        created_at: Option<String>,
        pub(crate) started_at: Option<String>,
        pub(crate) finished_at: Option<String>,
        pub(crate) stats: Stats = stats.unwrap_or_default().into(),
        /// The resource limits in effect while the job runs or when it finished, as reported by its agent.
        limits: Option<LimitsRow>,
        /// The problems that a check or a test restore found.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub(crate) findings: Vec<Finding>,
        /// The result of a test restore.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) test: Option<TestReportRow>,
        /// The PostgreSQL cluster that was restored.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) postgres: Option<ClusterReportRow> = cluster.map(|report| cluster_row(report, &findings)),
        /// This field and the next are set only by the command that started the restore.
        #[serde(skip_serializing_if = "Option::is_none")]
        destination: Option<Destination> = None,
        #[serde(skip_serializing_if = "Option::is_none")]
        recovery_point: Option<Point> = None,
        #[serde(skip)]
        pub(crate) created_millis: u64 = created_at,
    }
    try_from v1::Job { stats, cluster }
}

fn cluster_row(report: v1::ClusterReport, findings: &[v1::CheckFinding]) -> ClusterReportRow {
    let mut row = ClusterReportRow::from(report);
    row.is_production = findings.iter().any(|finding| finding.code() == Code::Production);
    row
}

impl JobRow {
    pub(crate) fn with_resolved(self, resolved: &Resolved) -> Self {
        Self {
            destination: Some(resolved.destination.clone()),
            recovery_point: Some(resolved.recovery_point.clone()),
            ..self
        }
    }

    /// Whether the job has reached its final state.
    pub(crate) fn is_over(&self) -> bool {
        matches!(
            self.state.as_str(),
            job_state::SUCCEEDED
                | job_state::PARTIAL
                | job_state::FAILED
                | job_state::INTERRUPTED
                | job_state::CANCELLED
        )
    }

    /// Returns the job's error, or else the problem that its test restore found.
    pub(crate) fn trouble(&self) -> Option<String> {
        let test_problem = || self.test.as_ref().and_then(TestReportRow::trouble);
        self.error.clone().or_else(test_problem)
    }

    /// Returns a warning for each of the source's limits that could not be applied.
    pub(crate) fn limit_warnings(&self) -> &[String] {
        self.limits.as_ref().map_or(&[], |limits| &limits.warnings)
    }
}

columns! {
    row: JobRow, list = "JobList", name = row.id;

    "ID" => row.id,
    "KIND" => row.work,
    "SOURCE" => row.source,
    "STATE" => row.state,
    "CREATED" => short_time(row.created_millis),
    "ERROR" => or_dash(&row.trouble()),
    wide:
    "AGENT" => row.agent,
    "ATTEMPT" => row.attempt,
    "SNAPSHOT" => or_dash(&row.snapshot),
    "REQUESTED BY" => row.requested_by,
    "LIMITS" => or_dash(&row.limits),
}
