//! `audit report`: shows the report of a period, or exports it with a signature.

use crate::{
    cli::ReportFormat,
    cluster::{Cluster, Control},
    commands::{period::Period, plan::drill::write_report},
    output::{self, Format, columns},
};
use holdfast_core::{
    Result, escape,
    fault::{findings, invalid},
};
use holdfast_net::period_report::{Activity, Event, Report};
use holdfast_proto::v1;
use std::path::Path;

/// Writes the report even if it is incomplete, and then fails.
pub(super) async fn run(
    cluster: &Cluster,
    period: Period,
    format: Option<ReportFormat>,
    out: Option<&Path>,
) -> Result<()> {
    let format = format.unwrap_or_else(|| ReportFormat::for_file(out));
    let request = v1::GetPeriodReportRequest {
        since: period.since,
        until: period.until,
        html: format == ReportFormat::Html,
    };
    let response = cluster.call(Control::get_period_report, &request).await?;
    let content = match format {
        ReportFormat::Text => text(&serde_json::from_slice(&response.file).map_err(invalid)?)?.into_bytes(),
        ReportFormat::Json | ReportFormat::Html => response.file.to_vec(),
    };
    write_report(&content, out)?;
    if response.gaps.is_empty() {
        return Ok(());
    }
    Err(findings(format!(
        "the report does not cover its whole period: {}",
        response.gaps.join("; ")
    )))
}

fn text(report: &Report) -> Result<String> {
    let mut text = format!(
        "Backup report from {} to {}: {}\n",
        escape(&report.since),
        escape(&report.until),
        report.verdict()
    );
    if !report.gaps.is_empty() {
        text.push_str("\nNot covered:\n");
        text.extend(report.gaps.iter().map(|gap| format!("  {}\n", escape(gap))));
    }
    text.push('\n');
    text.push_str(&output::rows(&report.sources, Format::Table)?);
    if !report.events.is_empty() {
        text.push_str("\nFailures, restores and changed settings:\n");
        text.push_str(&output::rows(&report.events, Format::Table)?);
    }
    Ok(text)
}

columns! {
    row: Activity, list = "ActivityList", name = row.source;

    "SOURCE" => row.source,
    "BACKUPS" => row.backups,
    "LAST BACKUP" => row.last_backup.as_deref().unwrap_or("none"),
    "TESTS" => row.tests,
    "RESTORES" => row.restores,
    "MASKED COPIES" => row.masked_copies,
    "COPIES" => row.copies,
    "CHANGES" => row.changes,
}

columns! {
    row: Event, list = "ReportEventList", name = row.at;

    "TIME" => row.at,
    "ACTOR" => row.actor,
    "ACTION" => row.action,
    "OUTCOME" => row.outcome,
    "OBJECT" => row.object,
}
