//! Prints the summary of a run of a recovery plan, and derives the exit code from it.
//!
//! The RTO is the time that the recovery took, and the RPO is the period of writes that it lost. A plan may set a
//! target for each.

use crate::{
    output::{self, Format},
    recovery::{RunReport, duration},
};
use holdfast_core::{ErrorKind, Fault, Result, count_of, escape, fault::findings};
use holdfast_job::stored;
use holdfast_recovery::{Finding, Phase, RunKind, RunState, StepState};
use std::collections::BTreeSet;

/// Prints the report as the result of an action.
pub(super) fn print(report: &RunReport, format: Format) -> Result<()> {
    output::report(&render(report, format)?);
    Ok(())
}

pub(super) fn render(report: &RunReport, format: Format) -> Result<String> {
    let suspicions = report.findings.iter().filter(|finding| finding.is_suspicion());
    let suspicions: String = suspicions
        .map(|finding| escape(&finding_line(finding)) + "\n")
        .collect();
    Ok(match format {
        Format::Json | Format::Yaml => output::value(report, format)?,
        Format::Name => format!("{}\n", report.id),
        Format::Table | Format::Wide if report.kind == RunKind::Check => suspicions + &summary_text(report),
        Format::Table | Format::Wide => {
            let mut steps = report.steps.clone();
            steps.retain(|step| step.kind != "preflight");
            format!(
                "{suspicions}{}\n{}",
                output::rows(&steps, format)?,
                summary_text(report)
            )
        }
    })
}

/// Converts the state of a run into the result of the command that waited for it. `Findings` exits with 4, and `Io`
/// with 1.
pub(super) fn outcome(report: &RunReport) -> Result<()> {
    let RunReport { id, plan, reason, .. } = report;
    let incomplete = (report.findings.iter()).find(|finding| stored::is_incomplete(&finding.problem));
    if let (RunState::Succeeded, Some(finding)) = (report.state, incomplete) {
        let problem = escape(&finding.problem);
        return Err(match report.is_executed() {
            true => Fault::new(
                ErrorKind::Partial,
                format!("plan {plan} has run, with an {problem}"),
            ),
            false => findings(format!("plan {plan} can run, but with an {problem}")),
        });
    }
    match report.state {
        RunState::Succeeded if report.rto_met == Some(false) || report.rpo_met == Some(false) => {
            Err(findings(format!("plan {plan} succeeded, but missed a target")))
        }
        RunState::Succeeded if is_rpo_unknown(report) => Err(findings(format!(
            "plan {plan} succeeded, but its RPO could not be measured, so the target may be missed"
        ))),
        RunState::Succeeded | RunState::Undone | RunState::Running | RunState::Waiting => Ok(()),
        RunState::Failed if !report.is_executed() => {
            Err(findings(format!("plan {plan} is not ready to run: {reason}")))
        }
        RunState::Stopped => {
            let reason = short_reason(report);
            Err(
                Fault::new(ErrorKind::Io, format!("run {id} is stopped: {reason}"))
                    .with_hint(next_step(report)),
            )
        }
        RunState::Failed => Err(Fault::new(ErrorKind::Io, format!("run {id} failed: {reason}"))),
        RunState::Abandoned => Err(Fault::new(
            ErrorKind::Io,
            format!("run {id} was abandoned: {reason}"),
        )),
    }
}

/// Whether the plan has an RPO target and recovers data, but the run cannot show that it met the target.
fn is_rpo_unknown(report: &RunReport) -> bool {
    let mut steps = report.steps.iter();
    report.is_executed()
        && report.rpo_target_ms.is_some()
        && report.rpo_ms.is_none()
        && steps.any(|step| step.phase == Phase::Main && matches!(step.kind, "restore" | "promote"))
}

/// The reason why the run stopped, without the step's error, which the table of steps already shows.
fn short_reason(report: &RunReport) -> &str {
    if !report.is_executed() {
        return &report.reason;
    }
    let mut steps = report.steps.iter();
    let short = steps.find_map(|step| report.reason.strip_suffix(&step.message)?.strip_suffix(": "));
    short.unwrap_or(&report.reason)
}

/// Formats the part of the summary that follows the table of steps.
fn summary_text(report: &RunReport) -> String {
    let mut lines = Vec::new();
    if report.kind != RunKind::Check {
        for used in report.steps.iter().flat_map(|step| &step.snapshots) {
            let time = used.recovery_point.as_deref().unwrap_or("-");
            lines.push(format!(
                "Snapshot: {}@{} (recovery point {time})",
                used.source, used.snapshot
            ));
        }
    }
    let others = report.findings.iter().filter(|finding| !finding.is_suspicion());
    lines.extend(others.map(finding_line));
    lines.extend((report.consistent_point.as_ref()).map(|time| format!("Consistent point: {time}")));
    let RunReport { id, plan, .. } = report;
    let reason = match short_reason(report) {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };
    lines.push(match report.state {
        RunState::Succeeded if !report.is_executed() => match report.findings.len() {
            0 => format!("Plan {plan} is ready to run."),
            count => format!(
                "Plan {plan} is ready to run, with {}.",
                count_of(count, "warning")
            ),
        },
        RunState::Failed if !report.is_executed() => format!("Plan {plan} is not ready{reason}."),
        state => format!("Run {id} of plan {plan}: {}{reason}", state.as_str()),
    });
    if report.rto_ms.is_some() {
        lines.push(format!(
            "RTO: {}",
            format_measurement(report.rto_ms, report.rto_target_ms)
        ));
        let since = report
            .at
            .as_ref()
            .map_or_else(String::new, |at| format!(", measured from {at}"));
        lines.push(format!(
            "RPO: {}{since}",
            format_measurement(report.rpo_ms, report.rpo_target_ms)
        ));
        lines.extend(
            report
                .recovery_point
                .as_ref()
                .map(|time| format!("Recovery point: {time}")),
        );
    }
    let mut recovering = report
        .steps
        .iter()
        .filter(|step| {
            let is_done =
                step.state == StepState::Succeeded || (step.state == StepState::Skipped && step.attempts > 0);
            is_done && matches!(step.kind, "restore" | "promote") && !step.is_masked_copy
        })
        .peekable();
    let is_protected = (report.steps.iter()).any(|step| {
        step.name == holdfast_policy::host_recovery::PROTECT && step.state == StepState::Succeeded
    });
    if report.kind == RunKind::Real
        && report.state == RunState::Succeeded
        && !is_protected
        && recovering.peek().is_some()
    {
        let agents: BTreeSet<&str> = recovering
            .flat_map(|step| step.agent.split(','))
            .map(str::trim)
            .collect();
        lines.push(format!(
            "To protect the recovered data, run as root on {}: holdfast-agent protect recovered",
            Vec::from_iter(agents).join(" and ")
        ));
    }
    if matches!(report.state, RunState::Stopped | RunState::Waiting) {
        lines.push(format!("Next: {}", next_step(report)));
        lines.extend(
            report
                .contacts
                .iter()
                .map(|contact| format!("Contact: {contact}")),
        );
    }
    lines.iter().map(|line| escape(line) + "\n").collect()
}

pub(super) fn finding_line(finding: &Finding) -> String {
    format!(
        "{}: {finding}",
        if finding.is_blocking { "Problem" } else { "Warning" }
    )
}

/// Formats a measured RTO or RPO, and whether it met its target.
fn format_measurement(measured: Option<u64>, target: Option<u64>) -> String {
    let value = measured.map_or_else(|| "not measured".into(), duration);
    match (measured, target) {
        (_, None) => value,
        (None, Some(target)) => format!("{value} (target {})", duration(target)),
        (Some(measured), Some(target)) => {
            let verdict = if measured <= target { "met" } else { "MISSED" };
            format!("{value} (target {}: {verdict})", duration(target))
        }
    }
}

/// Returns the command with which to continue a stopped or waiting run.
fn next_step(report: &RunReport) -> String {
    let plan = &report.plan;
    if report.steps.iter().any(|step| step.state == StepState::Waiting) {
        return format!("holdfastctl plan approve {plan}");
    }
    let mut undecided = report
        .steps
        .iter()
        .filter(|step| step.phase == report.phase && step.needs_decision);
    let Some(step) = undecided.next() else {
        return format!("holdfastctl plan resume {plan}");
    };
    let (name, agent) = (&step.name, &step.agent);
    let in_place = if step.kind == "restore" {
        " (add --in-place if it left an unfinished restore in its target)"
    } else {
        ""
    };
    let others = if undecided.next().is_some() {
        "; do the same for the other interrupted or failed steps in that command"
    } else {
        ""
    };
    format!(
        "find out what step {name} did on agent {agent}, then run: holdfastctl plan resume {plan} with --retry {name}{in_place} to repeat it, or --skip {name} if you completed it by hand{others}"
    )
}
