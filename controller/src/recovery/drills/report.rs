//! Builds the report of a drill from its run, its cleanup jobs and the check of the real plan.
//!
//! A *drill* rehearses a recovery plan in scratch space. Its report compares the recovery time and the data loss with
//! the plan's objectives (RTO and RPO), and lists *findings*: everything that needs the operator's attention.

use crate::{
    catalog::{
        drills::DrillRecord,
        model::{Job, JobState},
    },
    recovery::consistency,
};
use holdfast_core::{ClusterId, UnixMillis, exact_time};
use holdfast_job::stored;
use holdfast_net::drill_report::{Measure, Report, Step, UsedSnapshot, Verdict};
use holdfast_recovery::{Operation, Run, RunState, StepRun, StepState, Task};

/// Maximum number of earlier drills in a report: a year of monthly drills.
const TREND_MAX: usize = 12;

/// Builds the report of the drill `run`. `check` is the readiness check of the plan as it would run in a real recovery.
pub(super) fn build(
    cluster: ClusterId,
    run: &Run,
    check: Option<&Run>,
    cleanup_jobs: &[Job],
    earlier_drills: &[DrillRecord],
    now: UnixMillis,
) -> Report {
    let is_recovered = run.state == RunState::Succeeded;
    // The measurements are reported only if the drill recovered the application.
    let to_report = |measure: holdfast_recovery::Measure| Measure {
        measured_ms: measure.measured_ms.filter(|_| is_recovered),
        target_ms: measure.target_ms,
    };
    // A drill that recovers to an earlier time has no RPO: the age of an old backup does not show how much data a
    // disaster would lose.
    let rpo = if run.at.is_none() {
        to_report(run.rpo())
    } else {
        Measure::default()
    };
    let rto = to_report(run.rto());

    // Collect the findings about the drill as a whole.
    let mut findings = Vec::new();
    if !is_recovered {
        findings.push(run.reason.clone());
    }
    let blockers = check.map(check_blockers).unwrap_or_default();
    findings.extend(
        blockers
            .iter()
            .map(|reason| format!("the real plan is not ready to run: {reason}")),
    );
    for job in cleanup_jobs.iter().filter(|job| job.state != JobState::Succeeded) {
        findings.push(format!(
            "scratch data may remain on agent {}: {}",
            job.agent,
            cleanup_detail(job)
        ));
    }
    for (name, measure) in [("RTO", rto), ("RPO", rpo)] {
        if is_recovered && measure.is_missed() {
            findings.push(format!("the {name} was {}", measure.text()));
        }
    }
    let warnings: Vec<String> = run.findings.iter().map(ToString::to_string).collect();
    findings.extend(warnings.iter().cloned());
    for warning in check.iter().flat_map(|check| &check.findings) {
        // The check compares rows and files a little later, so its figures differ from the drill's.
        let is_repeated = (run.findings.iter()).any(|own| {
            own == warning || (own.subject == consistency::SUBJECT && own.subject == warning.subject)
        });
        if !warning.is_blocking && !is_repeated {
            findings.push(format!("the check of the real plan warns: {warning}"));
        }
    }

    // List the steps, and every difference between the drill and a real recovery. Differences that weaken the
    // measurements (limitations) are also findings.
    let (mut steps, mut differences) = (Vec::new(), Vec::<String>::new());
    for task in run.plan.tasks() {
        let executed = run.steps.iter().find(|step| step.task.name == task.name);
        let limitations = Vec::from_iter(
            limitation(&task, executed)
                .into_iter()
                .chain(executed.and_then(|step| untested_agents(&task, step))),
        );
        if limitations.is_empty() {
            differences.extend(omission(&task, executed));
        }
        differences.extend(limitations.iter().cloned());
        findings.extend(limitations);
        steps.push(executed.map_or_else(|| skipped_step(&task), executed_step));
    }
    differences.extend(
        warnings
            .into_iter()
            .filter(|warning| stored::is_untested(warning)),
    );
    if run.at.is_some() {
        differences.push(
            "the drill recovered an earlier state, so the newest backups and the RPO were not tested"
                .to_owned(),
        );
    }
    steps.extend(cleanup_jobs.iter().map(cleanup_step));

    let verdict = match run.state {
        _ if cleanup_jobs.iter().any(|job| job.state != JobState::Succeeded) => Verdict::Failed,
        RunState::Succeeded if !blockers.is_empty() => Verdict::Failed,
        RunState::Succeeded if rto.is_missed() || rpo.is_missed() => Verdict::MissedTarget,
        RunState::Succeeded => Verdict::Passed,
        RunState::Abandoned => Verdict::Stopped,
        _ => Verdict::Failed,
    };
    let store = run
        .plan
        .drill
        .as_ref()
        .and_then(|settings| settings.store.as_ref());
    Report {
        skipped: differences,
        cluster,
        plan: run.plan.name.to_string(),
        run: run.id.to_string(),
        requested_by: run.requested_by.clone(),
        store: store.map(ToString::to_string),
        started_at: exact_time(run.started_at),
        finished_at: exact_time(now),
        verdict,
        rto,
        rpo,
        target_time: run.at.map(exact_time),
        snapshots: run.steps.iter().flat_map(snapshots).collect(),
        steps,
        findings,
        trend: earlier_drills
            .iter()
            .take(TREND_MAX)
            .map(|drill| drill.report.summary())
            .collect(),
    }
}

/// The reasons why the check of the real plan did not succeed.
fn check_blockers(check: &Run) -> Vec<String> {
    let blocking = check.findings.iter().filter(|finding| finding.is_blocking);
    let mut reasons: Vec<String> = blocking.map(ToString::to_string).collect();
    if reasons.is_empty() && check.state != RunState::Succeeded {
        reasons.push(format!("its check did not finish: {}", check.reason));
    }
    reasons
}

fn snapshots(step: &StepRun) -> impl Iterator<Item = UsedSnapshot> {
    step.points.iter().map(move |point| UsedSnapshot {
        step: step.task.name.clone(),
        source: point.source.to_string(),
        snapshot: point.snapshot.to_string(),
        recovery_point: step.recovery_point.map(|_| exact_time(point.at)),
    })
}

/// Describes a step that the drill skipped or replaced.
fn omission(task: &Task, executed: Option<&StepRun>) -> Option<String> {
    let (name, planned) = (&task.name, task.operation.describe());
    match executed.map(|step| &step.task.operation) {
        None => Some(format!("step {name} was skipped ({planned})")),
        Some(Operation::Restore(_)) if matches!(task.operation, Operation::Restore(_)) => None,
        Some(operation) if *operation == task.operation => None,
        Some(operation) => Some(format!(
            "step {name} was replaced ({} instead of {planned})",
            operation.describe()
        )),
    }
}

/// A difference from a real recovery that affects what the measurements mean.
fn limitation(task: &Task, executed: Option<&StepRun>) -> Option<String> {
    let name = &task.name;
    let restores = executed.is_some_and(|step| step.task.operation.recovers_data());
    match &task.operation {
        operation if operation.recovers_data() && !restores => Some(format!(
            "step {name} recovers data but was not tested, so the RTO and RPO do not cover it"
        )),
        Operation::Restore(step)
            if !step.masked && step.targets().iter().any(|target| target.into.is_some()) =>
        {
            Some(format!(
                "step {name} restored into scratch space, so loading the data into its real target was not tested"
            ))
        }
        Operation::Promote(_) => Some(format!(
            "step {name} restored a backup instead of promoting the standby, so the standby and its lag were not tested"
        )),
        Operation::Standby(_) if restores => Some(format!(
            "step {name} restored the backup but did not connect to the primary, so replication was not tested"
        )),
        _ => None,
    }
}

/// Describes the agents that restore data in a real recovery but were not used by the drill, if there are any.
fn untested_agents(task: &Task, executed: &StepRun) -> Option<String> {
    let used = executed.task.operation.agents();
    let planned = task.operation.agents();
    let unused = planned.iter().filter(|agent| !used.contains(agent));
    let names: Vec<String> = unused.map(ToString::to_string).collect();
    (executed.task.operation.recovers_data() && !names.is_empty()).then(|| {
        format!(
            "step {} ran on another agent, so {} was not tested",
            task.name,
            names.join(", ")
        )
    })
}

fn executed_step(step: &StepRun) -> Step {
    let operation = &step.task.operation;
    let agents: Vec<String> = operation.agents().iter().map(ToString::to_string).collect();
    Step {
        name: step.task.name.clone(),
        kind: operation.kind().into(),
        agent: agents.join(", "),
        state: match step.state {
            StepState::Pending => "not-run",
            state => state.as_str(),
        }
        .into(),
        duration_ms: step.duration_ms(),
        detail: match step.message.as_str() {
            "" => operation.describe(),
            message => format!("{}: {message}", operation.describe()),
        },
    }
}

fn skipped_step(task: &Task) -> Step {
    Step {
        name: task.name.clone(),
        kind: task.operation.kind().into(),
        agent: String::new(),
        state: "skipped".into(),
        duration_ms: None,
        detail: format!("no drill replacement for: {}", task.operation.describe()),
    }
}

fn cleanup_step(job: &Job) -> Step {
    let has_run = job.state.is_over() && job.started_at > 0;
    Step {
        name: "cleanup".into(),
        kind: "cleanup".into(),
        agent: job.agent.to_string(),
        state: match job.state {
            JobState::Succeeded => "succeeded",
            _ if has_run => "failed",
            _ => "not-run",
        }
        .into(),
        duration_ms: has_run.then(|| job.finished_at.saturating_sub(job.started_at)),
        detail: cleanup_detail(job),
    }
}

fn cleanup_detail(job: &Job) -> String {
    match &job.outcome {
        None => format!(
            "the agent is offline; job {} removes the data when it reconnects",
            job.id
        ),
        Some(_) if job.state == JobState::Succeeded => "removed the scratch data".into(),
        Some(outcome) => outcome.error.clone(),
    }
}
