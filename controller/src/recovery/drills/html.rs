//! A drill report as an HTML page.

use crate::report_file::{escape, page, table};
use holdfast_net::drill_report::{Report, Verdict, duration};

/// Renders the report as an unsigned HTML page.
pub(crate) fn html(report: &Report) -> String {
    let title = format!("Recovery drill of {}", escape(&report.plan));
    let (class, verdict) = match report.verdict {
        Verdict::Passed if !report.qualification().is_empty() => ("partial", "passed"),
        Verdict::Passed => ("good", "passed"),
        Verdict::MissedTarget => ("bad", "missed a target"),
        Verdict::Failed => ("bad", "failed"),
        Verdict::Stopped => ("bad", "stopped"),
    };
    let verdict = format!("{verdict}{}", report.qualification());
    let facts = [
        ("Recovered to", report.target().into()),
        ("Recovery time (RTO)", report.rto.text()),
        ("Data loss (RPO)", report.rpo.text()),
        (
            "Stores read",
            report
                .store
                .as_ref()
                .map_or_else(|| "any".into(), |store| format!("only {store}")),
        ),
        ("Started", report.started_at.clone()),
        ("Finished", report.finished_at.clone()),
        ("Requested by", report.requested_by.clone()),
        ("Run", report.run.clone()),
        ("Cluster", report.cluster.to_string()),
    ];
    let facts = facts
        .map(|(name, value)| format!("<tr><th>{name}</th><td>{}</td></tr>\n", escape(&value)))
        .concat();
    let skipped = table(
        ["Difference from a real recovery"],
        report.skipped.iter().map(|text| [text.clone()]),
    );
    let findings = table(
        ["Finding"],
        report.other_findings().map(|finding| [finding.clone()]),
    );
    let snapshots = report.snapshots.iter().map(|used| {
        let point = used.recovery_point.clone().unwrap_or_default();
        [
            used.step.clone(),
            used.source.clone(),
            used.snapshot.clone(),
            point,
        ]
    });
    let snapshots = table(["Step", "Source", "Snapshot", "Recovery point"], snapshots);
    let steps = report.steps.iter().map(|step| {
        let elapsed = step.duration_ms.map(duration).unwrap_or_default();
        [
            &step.name,
            &step.kind,
            &step.agent,
            &step.state,
            &elapsed,
            &step.detail,
        ]
        .map(String::clone)
    });
    let steps = table(["Step", "Type", "Agent", "State", "Duration", "Detail"], steps);
    let trend = report.trend.iter().map(|drill| {
        [
            drill.started_at.clone(),
            drill.verdict.as_str().into(),
            drill.rto.text(),
            drill.rpo.text(),
        ]
    });
    let trend = table(["Started", "Result", "RTO", "RPO"], trend);
    let body = format!(
        "<h2>Not tested</h2>\n{skipped}<h2>Result</h2>\n<table>\n{facts}</table>\n<h2>Findings</h2>\n{findings}\
         <h2>Snapshots</h2>\n{snapshots}<h2>Steps</h2>\n{steps}<h2>Earlier drills</h2>\n{trend}"
    );
    page(
        &title,
        class,
        &verdict,
        &body,
        "Skipped steps are not included in the RTO.",
    )
}
