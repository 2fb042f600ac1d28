//! Derives the outcome of a step from its finished jobs.

use super::{launch, step_order};
use crate::{
    catalog::{
        CatalogView,
        model::{Job, JobOutcome, JobState},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
    recovery::restore,
};
use holdfast_core::{Code, Name, count_of, format_size};
use holdfast_job::stored;
use holdfast_policy::format_duration;
use holdfast_recovery::{Finding, Operation, Run, StepOutcome, StepRun};

/// Finishes a step whose jobs have all ended.
pub(super) fn finish(
    view: &CatalogView,
    tails: &TailSpans,
    run: &mut Run,
    index: usize,
    jobs: &[Job],
) -> Result<()> {
    let outcome = match failure_outcome(run, &run.steps[index], jobs) {
        Some(outcome) => outcome,
        None => StepOutcome::Succeeded(record_success(view, tails, run, index, jobs)?),
    };
    let finished_at = jobs.iter().map(|job| job.finished_at).max().unwrap_or_default();
    run.finish_step(index, outcome, finished_at);
    Ok(())
}

/// The outcome of a step that did not succeed; `None` if every job succeeded. A partial restore is a failure.
fn failure_outcome(run: &Run, step: &StepRun, jobs: &[Job]) -> Option<StepOutcome> {
    let failed_jobs = || jobs.iter().filter(|job| job.state != JobState::Succeeded);
    let was_cut_short =
        |job: &&Job| job.started_at != 0 && matches!(job.state, JobState::Interrupted | JobState::Cancelled);
    // Prefer a job that was cut short after it started, because its effects are unknown.
    let job = failed_jobs()
        .find(was_cut_short)
        .or_else(|| failed_jobs().next())?;
    let (agent, timeout) = (&job.agent, format_duration(step.task.timeout_ms));
    let error = job.outcome.as_ref().map_or("", |outcome| outcome.error.as_str());
    let reason = match (job.state, &run.stop) {
        (JobState::Cancelled, _) if step.timed_out && job.started_at == 0 => {
            format!("agent {agent} did not accept the job within {timeout}; check that it is connected")
        }
        (JobState::Cancelled, _) if step.timed_out => {
            format!("agent {agent} reported no result within {timeout}")
        }
        (JobState::Cancelled, Some(stop)) => format!("cancelled by {}", stop.by),
        (JobState::Partial, _) => format!("job {} on {agent} is incomplete: {error}", job.id),
        _ => format!("on {agent}: {error}"),
    };
    // A cancelled job may have had effects, so it counts as interrupted. The exception is a repeatable step that was
    // cancelled without a stop request, as on a timeout: it is an ordinary failure.
    let is_interrupted = match job.state {
        JobState::Interrupted => true,
        JobState::Cancelled => run.stop.is_some() || !step.task.operation.is_repeatable(),
        _ => false,
    };
    Some(if jobs.iter().all(|job| job.started_at == 0) {
        StepOutcome::NotStarted(reason)
    } else if is_interrupted {
        StepOutcome::Interrupted(reason)
    } else {
        StepOutcome::Failed(reason)
    })
}

/// Records the agents' notes about their restores as findings, such as WAL that could not be replayed or owners that do
/// not exist.
fn record_notes(run: &mut Run, index: usize, jobs: &[Job]) {
    for job in jobs {
        let task = &run.steps[index].task;
        let subject = match task.operation {
            Operation::Promote(_) => format!("step {}", task.name),
            _ => format!("step {}, {}", task.name, job.source),
        };
        let notes = job.outcome.iter().flat_map(|outcome| &outcome.findings);
        for note in notes {
            if !matches!(note.code(), Code::Result | Code::RecoveryPoint | Code::Plan) {
                run.add_finding(Finding::new(&subject, &note.why, &note.fix, false));
            }
        }
    }
}

/// Records recovery points and findings, and returns the step's message.
fn record_success(
    view: &CatalogView,
    tails: &TailSpans,
    run: &mut Run,
    index: usize,
    jobs: &[Job],
) -> Result<String> {
    let outcomes = || jobs.iter().filter_map(|job| job.outcome.as_ref());
    let summary = outcomes()
        .find_map(JobOutcome::summary)
        .unwrap_or_default()
        .to_owned();
    if run.steps[index].task.operation.recovers_data() {
        record_notes(run, index, jobs);
    }
    let step = &mut run.steps[index];
    // Only a restore step has recovery points, one for each job.
    if !step.points.is_empty() {
        for (point, job) in step.points.iter_mut().zip(jobs) {
            *point = restore::measure(view, tails, point, job)?;
        }
        step.recovery_point = step.points.iter().map(|point| point.at).min();
        step.loss_ms = step
            .points
            .iter()
            .map(holdfast_policy::RecoveryPoint::loss_ms)
            .max();
        if jobs.iter().any(restore::is_unmeasured) {
            (step.recovery_point, step.loss_ms) = (None, None);
        }
        if step.task.operation.is_masked_copy() {
            return Ok(summary);
        }
        let bytes = outcomes().fold(0_u64, |sum, outcome| sum.saturating_add(outcome.stats.bytes));
        return Ok(format!(
            "restored {} from {}",
            format_size(bytes),
            count_of(jobs.len(), "snapshot")
        ));
    }
    match (&step.task.operation, jobs.first()) {
        (Operation::Promote(_), Some(job)) => {
            step.recovery_point = outcomes()
                .find_map(JobOutcome::recovery_point)
                .map(|at| at.min(job.finished_at));
            step.loss_ms = step.recovery_point.map(|at| job.finished_at - at);
        }
        (Operation::Preflight { .. }, Some(job)) => record_preflight_findings(run, jobs, &job.agent),
        _ => {}
    }
    Ok(summary)
}

/// Records the findings of a preflight job, in which `agent` checked whether it could run its steps of the plan.
fn record_preflight_findings(run: &mut Run, jobs: &[Job], agent: &Name) {
    let outcomes = jobs.iter().filter_map(|job| job.outcome.as_ref());
    for finding in outcomes.flat_map(|outcome| &outcome.findings) {
        let name = stored::step_of(&finding.what);
        let mut is_failure = !matches!(finding.code(), Code::StepWarning | Code::StepObstacle);
        let task = launch::examined_tasks(run).find(|(task, _)| task.name == name);
        let (mut problem, mut remedy) = (finding.why.as_str(), finding.fix.as_str());
        // An obstacle is a problem with the target's present state. It fails the check unless an earlier step may
        // remove it.
        if finding.code() == Code::StepObstacle {
            if task.is_some_and(|(task, _)| step_order::may_be_prepared(run, task, agent)) {
                remedy = "the step succeeds only if an earlier step changes that";
            } else {
                (problem, remedy) = stored::obstacle_of(problem);
                is_failure = true;
            }
        }
        let is_blocking = is_failure && task.is_none_or(|(_, is_required)| is_required);
        let subject = format!("step {name} on {agent}");
        run.add_finding(Finding {
            reported_by: Some(agent.clone()),
            ..Finding::new(&subject, problem, remedy, is_blocking)
        });
    }
}
