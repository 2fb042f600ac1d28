//! A drill report as a self-contained HTML page, without scripts or external resources.

use holdfast_net::drill_report::{Report, Verdict, duration};

const HEAD: &str = r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
body { font: 15px/1.5 system-ui, sans-serif; color: #1c2128; background: #fff; max-width: 64rem; margin: 2rem auto; padding: 0 1rem }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; vertical-align: top; padding: .35rem .75rem .35rem 0; border-bottom: 1px solid #d0d7de }
td:last-child { overflow-wrap: anywhere }
h2 { margin-top: 2rem; font-size: 1.15rem }
.good { color: #116329 } .partial { color: #7d4e00 } .bad { color: #a40e26 } footer { margin-top: 2rem; color: #57606a }
</style>
"#;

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
    format!(
        "{HEAD}<title>{title}</title>\n</head>\n<body>\n<h1>{title}: <span class=\"{class}\">{verdict}</span></h1>\n\
         <h2>Not tested</h2>\n{skipped}<h2>Result</h2>\n<table>\n{facts}</table>\n<h2>Findings</h2>\n{findings}\
         <h2>Snapshots</h2>\n{snapshots}<h2>Steps</h2>\n{steps}<h2>Earlier drills</h2>\n{trend}\
         <footer>Skipped steps are not included in the RTO. To check this file's signature, run \
         <code>holdfastctl plan verify-report FILE</code>.</footer>\n</body>\n</html>\n"
    )
}

fn table<const N: usize>(columns: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<String> = rows
        .map(|cells| {
            format!(
                "<tr><td>{}</td></tr>\n",
                cells.map(|cell| escape(&cell)).join("</td><td>")
            )
        })
        .collect();
    if rows.is_empty() {
        return "<p>None.</p>\n".into();
    }
    format!(
        "<table>\n<tr><th>{}</th></tr>\n{}</table>\n",
        columns.join("</th><th>"),
        rows.concat()
    )
}

/// Escapes text for element content. No value is placed in an attribute.
fn escape(text: &str) -> String {
    holdfast_core::escape(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
