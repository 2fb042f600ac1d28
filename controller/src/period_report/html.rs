//! The report of a period as an HTML page.

use crate::report_file::{page, table};
use holdfast_net::period_report::Report;

const NOTE: &str = "Failed includes partial and cancelled work, and tests that found problems. Identical restores by a \
                    client count once per hour.";

/// Renders the report as an unsigned HTML page.
pub(crate) fn html(report: &Report) -> String {
    let gaps = table(["Gap"], report.gaps.iter().map(|gap| [gap.clone()]));
    let period = [
        report.since.clone(),
        report.until.clone(),
        report.cluster.to_string(),
    ];
    let period = table(["From", "To", "Cluster"], std::iter::once(period));
    let sources = report.sources.iter().map(|activity| {
        [
            activity.source.clone(),
            activity.backups.to_string(),
            activity.last_backup.clone().unwrap_or_else(|| "none".into()),
            activity.tests.to_string(),
            activity.restores.to_string(),
            activity.masked_copies.to_string(),
            activity.copies.to_string(),
            activity.changes.to_string(),
        ]
    });
    let columns = [
        "Source",
        "Backups",
        "Last backup",
        "Tests",
        "Restores",
        "Masked copies",
        "Copies",
        "Changes",
    ];
    let sources = table(columns, sources);
    let events = (report.events.iter()).map(|event| {
        [
            &event.at,
            &event.actor,
            &event.action,
            &event.outcome,
            &event.object,
        ]
        .map(String::clone)
    });
    let events = table(["Time", "Actor", "Action", "Outcome", "Object"], events);
    let body = format!(
        "{period}<h2>Not covered</h2>\n{gaps}<h2>Sources</h2>\n{sources}\
         <h2>Failures, restores and changed settings</h2>\n{events}"
    );
    let class = if report.gaps.is_empty() { "good" } else { "bad" };
    page("Backup report", class, report.verdict(), &body, NOTE)
}
