//! `plan drill`, `plan mask`, `plan reports`, `plan report` and `plan verify-report`.
//!
//! A *drill* rehearses a recovery plan in scratch space. Its report can be exported as a signed file.

use super::follow::follow;
use crate::{
    cli::{DrillCommand, ReportFormat},
    cluster::Cluster,
    context::{self, Context},
    drills,
    output::{self, Format, columns},
};
use holdfast_core::{
    ClusterId, ErrorKind, Fault, Name, Result, escape,
    fault::{self, findings},
    message,
};
use holdfast_job::stored;
use holdfast_net::{
    drill_report::{Report, Step, Summary, Verdict, duration},
    durable, pem,
    pki::Fingerprint,
    signed_file,
};
use holdfast_recovery::RecoveryPlan;
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// How often the report is requested during the cleanup.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The age of its data at which a masked copy misses its target. Daily backups meet it.
const MASKED_COPY_RPO: &str = "2d";
/// Maximum size of a report or certificate file.
const FILE_MAX: usize = holdfast_core::limits::MESSAGE_MAX;

pub(super) async fn run(cluster: &Cluster, command: DrillCommand) -> Result<()> {
    match command {
        DrillCommand::Drill {
            name,
            agents,
            backup,
            at,
            consistency,
            detach,
            output,
        } => {
            let at = at
                .as_deref()
                .map(|text| crate::commands::backup::snapshot::parse_time_option("--at", text))
                .transpose()?;
            let backup = backup.as_deref().unwrap_or_default();
            let run = drills::start(cluster, &name, at, backup, agents, consistency.consistent).await?;
            drill(cluster, &name, &run, detach, output.output).await
        }
        DrillCommand::Mask {
            name,
            source,
            agent,
            schedule,
            time_zone,
            output,
        } => {
            let agent = agent.unwrap_or_else(|| source.agent.clone());
            // A copy need not have the last commits, which may still be on their way to the controllers. The RPO
            // limits its age, and the check of the plan reports a gap in the WAL.
            let restore = serde_json::json!({"source": source, "agent": agent, "into": name, "masked": true, "accept_loss": true});
            let rpo = masked_copy_rpo(cluster, &name).await?;
            let document = serde_json::json!({
                "kind": "RecoveryPlan",
                "name": name,
                "description": format!("Masked copy of {source}"),
                "rpo": rpo,
                "drill": {"schedule": schedule, "timezone": time_zone},
                "steps": [{"name": "masked-copy", "restore": restore}],
            });
            let plan = RecoveryPlan::from_json(&document.to_string()).map_err(fault::invalid)?;
            super::put(cluster, &plan).await?;
            let run = drills::start(cluster, name.as_str(), None, "", Vec::new(), None).await?;
            drill(cluster, name.as_str(), &run, false, output.output).await
        }
        DrillCommand::Reports { name, output } => output::print(&output::rows(
            &drills::list(cluster, name.as_deref()).await?,
            output.output,
        )?),
        DrillCommand::Report {
            name,
            run,
            format,
            out,
        } => export(cluster, &name, run.as_deref(), format, out.as_deref()).await,
        DrillCommand::VerifyReport { file, ca, output } => verify(
            Some(cluster.context.dir.clone()),
            &file,
            ca.as_deref(),
            output.output,
        ),
    }
}

/// The RPO of a masked copy, which an existing plan retains. Refuses a plan that has any other step.
async fn masked_copy_rpo(cluster: &Cluster, name: &Name) -> Result<String> {
    let plans = crate::recovery::plans(cluster).await?;
    let Some(existing) = plans.iter().find(|plan| plan.name == name.as_str()) else {
        return Ok(MASKED_COPY_RPO.into());
    };
    if let Ok(plan) = RecoveryPlan::from_stored(&existing.document.to_string())
        && matches!(&plan.tasks()[..], [task] if task.operation.is_masked_copy())
    {
        return Ok(plan.rpo.unwrap_or_else(|| MASKED_COPY_RPO.into()));
    }
    let text = format!("plan {name} already exists, and has other steps than a masked copy");
    Err(Fault::new(ErrorKind::Conflict, text)
        .with_hint("choose another name, or change that plan with `holdfastctl apply`"))
}

async fn drill(cluster: &Cluster, plan: &str, run: &str, detach: bool, format: Format) -> Result<()> {
    if detach {
        return output::report_as(&serde_json::json!({"plan": plan, "run": run}), format, || {
            format!("{run}\n")
        });
    }
    follow(cluster, run).await?;
    // The report is refused with `Conflict` until the cleanup has finished.
    let cleaned_up = async {
        loop {
            match drills::report(cluster, plan, Some(run)).await {
                Err(error) if error.kind == ErrorKind::Conflict => tokio::time::sleep(POLL_INTERVAL).await,
                report => break report,
            }
        }
    };
    message!("cleaning up, and checking the real plan");
    let report = tokio::select! {
        report = cleaned_up => report?,
        _ = tokio::signal::ctrl_c() => {
            return Err(Fault::new(ErrorKind::Interrupted, format!("stopped waiting; the cleanup of drill {run} continues")));
        }
    };
    let text = text(&report)?;
    output::report_as(&report, format, || text)?;
    // The error kind selects the exit code: 4 for `Findings`, 1 for `Io`.
    let (kind, outcome) = match report.verdict {
        Verdict::Passed => return Ok(()),
        Verdict::MissedTarget => (ErrorKind::Findings, "missed a target"),
        Verdict::Failed => (ErrorKind::Io, "failed"),
        Verdict::Stopped => (ErrorKind::Io, "was stopped"),
    };
    Err(Fault::new(kind, format!("the drill of plan {plan} {outcome}")))
}

async fn export(
    cluster: &Cluster,
    plan: &str,
    run: Option<&str>,
    format: Option<ReportFormat>,
    out: Option<&Path>,
) -> Result<()> {
    let format = format.unwrap_or_else(|| ReportFormat::for_file(out));
    let content = match format {
        ReportFormat::Text => text(&drills::report(cluster, plan, run).await?)?.into_bytes(),
        ReportFormat::Json => drills::export(cluster, plan, run, signed_file::Format::Json).await?,
        ReportFormat::Html => drills::export(cluster, plan, run, signed_file::Format::Html).await?,
    };
    write_report(&content, out)
}

/// Writes a report to a new file, or to standard output.
pub(crate) fn write_report(content: &[u8], out: Option<&Path>) -> Result<()> {
    let Some(path) = out else {
        return output::print_bytes(content);
    };
    durable::create(path, content, durable::PRIVATE_FILE)?;
    message!("Wrote {}.", path.display());
    Ok(())
}

#[derive(Serialize)]
struct VerifiedSignature {
    cluster: ClusterId,
    signed_by: String,
    signed_at: Option<String>,
}

/// Verifies the signature of an exported report without contacting the cluster.
pub(crate) fn verify(
    config_dir: Option<PathBuf>,
    path: &Path,
    ca: Option<&Path>,
    format: Format,
) -> Result<()> {
    let root = match ca {
        Some(ca) => pem::certificates(&durable::read_text(ca, FILE_MAX)?)?.swap_remove(0),
        None => Context::load(context::directory(config_dir)?)?.root,
    };
    let file = durable::read(path, FILE_MAX)?;
    let invalid = |reason: &dyn std::fmt::Display| {
        findings(format!("{} is not an authentic report: {reason}", path.display()))
    };
    let file = std::str::from_utf8(&file).map_err(|error| invalid(&error))?;
    let signer = signed_file::verify(file, Fingerprint::of(&root)).map_err(|error| invalid(&error))?;
    let verified = VerifiedSignature {
        cluster: signer.identity.cluster,
        signed_by: signer.identity.actor(),
        signed_at: output::time(signer.signed_at),
    };
    output::report_as(&verified, format, || {
        format!(
            "The signature is valid. The report is unchanged since {} of cluster {} signed it at {}.\n",
            verified.signed_by,
            verified.cluster,
            output::short_time(signer.signed_at)
        )
    })
}

fn text(report: &Report) -> Result<String> {
    let stores = report
        .store
        .as_ref()
        .map_or_else(|| "any".into(), |store| format!("only {store}"));
    let (plan, verdict) = (&report.plan, report.verdict.as_str());
    let mut lines = vec![format!(
        "Drill {} of plan {plan}: {verdict}{}",
        report.run,
        report.qualification()
    )];
    // A titled, indented list, or nothing if it has no items.
    let section = |title: &str, items: Vec<String>| {
        if items.is_empty() {
            return Vec::new();
        }
        let mut section = vec![String::new(), format!("{title}:")];
        section.extend(items.iter().map(|item| format!("  {item}")));
        section
    };
    let (suspicions, findings): (Vec<String>, Vec<String>) =
        (report.other_findings().cloned()).partition(|finding| stored::is_suspicion(finding));
    lines.extend(section("Suspect backups", suspicions));
    lines.extend(section("Not tested", report.skipped.clone()));
    lines.extend([
        String::new(),
        format!("Started  {}", report.started_at),
        format!("Target   {}", report.target()),
        format!("Stores   {stores}"),
        format!("RTO      {}", report.rto.text()),
        format!("RPO      {}", report.rpo.text()),
    ]);
    lines.extend(section("Findings", findings));
    let snapshots = report.snapshots.iter().map(|used| {
        let point = used.recovery_point.as_deref().unwrap_or("unknown");
        format!(
            "{}@{} (step {}, recovery point {point})",
            used.source, used.snapshot, used.step
        )
    });
    lines.extend(section("Snapshots", snapshots.collect()));
    let lines: Vec<String> = lines.iter().map(|line| escape(line)).collect();
    let mut text = format!(
        "{}\n\n{}",
        lines.join("\n"),
        output::rows(&report.steps, Format::Table)?
    );
    if !report.trend.is_empty() {
        text.push_str("\nEarlier drills:\n");
        text.push_str(&output::rows(&report.trend, Format::Table)?);
    }
    Ok(text)
}

columns! {
    row: Summary, list = "DrillList", name = row.run;

    "PLAN" => row.plan,
    "RUN" => row.run,
    "STARTED" => row.started_at,
    "RESULT" => row.verdict.as_str(),
    "RTO" => row.rto.text(),
    "RPO" => row.rpo.text(),
}

columns! {
    row: Step, list = "DrillStepList", name = row.name;

    "STEP" => row.name,
    "AGENT" => row.agent,
    "STATE" => row.state,
    "DURATION" => row.duration_ms.map(duration).unwrap_or_default(),
    "DETAIL" => row.detail,
}
