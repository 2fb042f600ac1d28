//! JSON rows for test restores: the full report of a job, and the summary kept for a snapshot or source.

use crate::format::{bytes, count_of, short_time};
use crate::row;
use holdfast_core::{JobId, SnapshotId};
use holdfast_net::job_records::{TableRows, TestCheck};
use holdfast_proto::v1;
use serde::Serialize;
use std::fmt::Write as _;

row! {
    /// The full report of a test restore.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct TestReportRow {
        pub verdict: String,
        recovered: Option<RecoveredRow>,
        checks: Vec<TestCheck>,
        databases: u32,
        tables: u64,
        rows: u64,
        /// The tables with the most rows.
        largest: Vec<TableRows>,
        pub findings: u64,
        bytes: u64,
        restore_ms: u64,
        recover_ms: u64,
        check_ms: u64,
        server_version: String,
        notes: Vec<String>,
    }
    from v1::TestReport
}

row! {
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    struct RecoveredRow {
        lsn: String,
        timeline: u32,
        /// Commit time of the last replayed transaction.
        last_commit_at: Option<String>,
        /// Why WAL replay ended there, as the server reported it.
        reason: Option<String>,
    }
    from v1::Recovered
}

row! {
    /// The stored summary of a test restore.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct TestSummaryRow {
        pub verdict: String,
        pub at: Option<String>,
        pub snapshot: SnapshotId,
        pub job: JobId,
        pub agent: String,
        pub duration_ms: u64,
        recovered: Option<RecoveredRow>,
        pub databases: u32,
        pub tables: u64,
        pub rows: u64,
        pub findings: u64,
        /// Checks that could not be run.
        pub not_run: Vec<String>,
        /// The first findings about the snapshot's data.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub damage: String,
        /// Whether there are findings, but none about the snapshot's data.
        #[serde(skip)]
        pub is_data_intact: bool,
        #[serde(skip)]
        pub at_millis: u64 = at,
    }
    try_from v1::TestSummary
}

impl TestSummaryRow {
    /// The verdict and time, for a table cell.
    pub fn short(&self) -> String {
        let mut cell = verdict_text(&self.verdict, self.findings);
        if !self.not_run.is_empty() {
            let _ = write!(cell, ", some checks skipped");
        }
        format!("{cell} {}", short_time(self.at_millis))
    }
}

fn verdict_text(verdict: &str, findings: u64) -> String {
    match verdict {
        "findings" => count_of(findings, "finding"),
        verdict => verdict.to_owned(),
    }
}

impl TestReportRow {
    /// The verdict for a table cell; `None` if it is `ok`.
    pub fn trouble(&self) -> Option<String> {
        (self.verdict != "ok").then(|| verdict_text(&self.verdict, self.findings))
    }

    /// The checks that could not be run or completed, with the reasons.
    pub fn not_run(&self) -> impl Iterator<Item = (&str, &str)> {
        let not_run = self
            .checks
            .iter()
            .filter(|check| check.state == TestCheck::NOT_RUN);
        not_run.map(|check| (check.name.as_str(), check.detail.as_str()))
    }

    /// Notes on where the test was less isolated or less thorough than it could be.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// The report as human-readable text.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let seconds = |millis: u64| format!("{}.{} s", millis / 1000, millis % 1000 / 100);
        // The first line depends on the kind of test: data loaded into a server, compared files, or a recovered
        // PostgreSQL cluster.
        if self.checks.iter().any(|check| check.name == "load") {
            let _ = writeln!(
                text,
                "restored and loaded {} in {}",
                bytes(self.bytes),
                seconds(self.restore_ms)
            );
        } else if self.server_version.is_empty() {
            let _ = writeln!(
                text,
                "restored {} in {}, compared in {}",
                bytes(self.bytes),
                seconds(self.restore_ms),
                seconds(self.check_ms)
            );
        } else {
            let _ = writeln!(
                text,
                "restored {} in {}, recovered in {}, checked in {}; PostgreSQL {}",
                bytes(self.bytes),
                seconds(self.restore_ms),
                seconds(self.recover_ms),
                seconds(self.check_ms),
                self.server_version
            );
        }
        if let Some(RecoveredRow {
            lsn,
            timeline,
            last_commit_at,
            reason,
        }) = &self.recovered
        {
            let reason = reason
                .as_ref()
                .map_or_else(String::new, |why| format!(" ({why})"));
            let at = last_commit_at
                .as_ref()
                .map_or_else(String::new, |at| format!(", last transaction at {at}"));
            let _ = writeln!(text, "recovered to {lsn} on timeline {timeline}{reason}{at}");
            let _ = writeln!(
                text,
                "{}, {}, {}",
                count_of(self.databases, "database"),
                count_of(self.tables, "user table"),
                count_of(self.rows, "row")
            );
        }
        for TestCheck { name, state, detail } in &self.checks {
            let _ = writeln!(text, "{name:<12} {state:<9} {detail}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(verdict: &str, not_run: &[&str]) -> TestSummaryRow {
        let wire = v1::TestSummary {
            job: vec![1; 16].into(),
            snapshot: vec![2; 16].into(),
            verdict: verdict.into(),
            findings: 3,
            not_run: not_run.iter().map(|name| (*name).into()).collect(),
            ..v1::TestSummary::default()
        };
        TestSummaryRow::try_from(wire).unwrap()
    }

    #[test]
    fn the_short_form_mentions_skipped_checks() {
        assert!(summary("ok", &[]).short().starts_with("ok "));
        assert!(
            summary("ok", &["amcheck"])
                .short()
                .starts_with("ok, some checks skipped ")
        );
        assert!(summary("findings", &[]).short().starts_with("3 findings "));
        assert!(summary("failed", &[]).short().starts_with("failed "));
    }
}
