//! The result of a restore as text for the console, with the same messages and outcome as on the command line.

use super::{on_agent, postgres::note_text, postgres_report, report};
use crate::{
    commands::backup::job,
    rows::{ClusterReportRow, JobRow},
};
use holdfast_client::restore::LocalOutcome;
use holdfast_core::{Code, Fault, Result};
use holdfast_proto::job_state;
use holdfast_restore::{restorer::Report, shown};

pub(crate) struct Description {
    /// The numbers of files and bytes, if anything was restored.
    pub(crate) summary: Option<String>,
    /// The result as a sentence, instead of `summary`, for kinds that have their own restore.
    pub(crate) statement: Option<String>,
    /// Whether a restore of files has restored none.
    pub(crate) has_no_files: bool,
    /// Failed paths, warnings and notes.
    pub(crate) messages: Vec<String>,
    pub(crate) outcome: Result<()>,
}

impl Description {
    pub(crate) fn of_failure(fault: Fault) -> Self {
        Self {
            summary: None,
            statement: None,
            has_no_files: false,
            messages: Vec::new(),
            outcome: Err(fault),
        }
    }

    pub(crate) fn of_report(report: Report) -> Self {
        Self {
            outcome: report.verdict(),
            summary: None,
            statement: Some(report.summary),
            has_no_files: false,
            messages: report.notes.iter().map(|note| format!("note: {note}")).collect(),
        }
    }

    pub(crate) fn of_local(
        local: &LocalOutcome,
        cluster: Option<&ClusterReportRow>,
        is_dry_run: bool,
    ) -> Self {
        let report = &local.report;
        let failed = report.problems.listed.iter();
        let mut messages: Vec<String> = failed
            .map(|problem| format!("FAILED {}: {}", shown(&problem.path), problem.reason))
            .collect();
        messages.extend(local.notes.iter().map(note_text));
        messages.extend(super::postgres::trial_lines(local));
        messages.extend(report::notes(report));
        let outcome = match cluster {
            Some(cluster) => {
                postgres_report::describe(cluster, report.problems.count, is_dry_run, &mut messages)
                    .and_then(|()| local.cluster_verdict())
            }
            None => report::outcome(&report.problems),
        };
        let summary = report::summary(
            report.files,
            report.bytes,
            report.dirs,
            report.symlinks,
            report.others,
        );
        Self {
            summary: Some(summary),
            has_no_files: report::has_no_files(report),
            statement: None,
            messages,
            outcome,
        }
    }

    /// Describes a job that has ended.
    pub(crate) fn of_job(job: &JobRow) -> Self {
        let stats = &job.stats;
        let has_result = matches!(job.state.as_str(), job_state::SUCCEEDED | job_state::PARTIAL);
        let plan = job.findings.iter().filter(|finding| finding.is_plan());
        let mut messages: Vec<String> = plan.map(|finding| shown(finding.why.as_bytes())).collect();
        messages.extend(
            job.limit_warnings()
                .iter()
                .map(|warning| format!("warning: limits: {warning}")),
        );
        let outcome = match &job.postgres {
            Some(cluster) => on_agent::describe_cluster(job, cluster, &mut messages),
            None => {
                messages.extend(on_agent::notes(job));
                job::outcome(job)
            }
        };
        let summary = report::summary(stats.files, stats.bytes, stats.dirs, stats.symlinks, stats.others);
        let statement = job.findings.iter().find(|finding| finding.code() == Code::Result);
        if let Some(statement) = statement {
            messages.retain(|message| message.strip_prefix("note: ") != Some(&statement.why));
        }
        Self {
            summary: (has_result && statement.is_none()).then_some(summary),
            has_no_files: statement.is_none() && on_agent::has_no_files(job),
            statement: statement.map(|statement| statement.why.clone()),
            messages,
            outcome,
        }
    }
}

/// The messages of a dry run, including the problems that it predicts.
pub(crate) fn preview_messages(local: &LocalOutcome) -> Vec<String> {
    let cluster = local.cluster.clone().map(ClusterReportRow::from);
    let mut description = Description::of_local(local, cluster.as_ref(), true);
    if let Err(fault) = description.outcome {
        description.messages.push(format!(
            "warning: the restore is expected to report: {}",
            fault.message
        ));
    }
    description.messages
}
