//! Turns a step of a recovery plan into the jobs that agents execute.
//!
//! A *task* is the definition of a step in the plan. A *run* is one execution of the plan, and holds each step's state.

use super::{
    drill_jobs,
    prediction::{self, PlannedRestore},
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{
            Action, ActionSpec, HostRecovery, JobState, JobWork, RecoveryPoint, Requirement, RestoreStep,
        },
        recovery::NewJob,
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    recovery::restore::{self, Goal},
};
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use holdfast_policy::host_recovery::STOP;
use holdfast_recovery::{NamedStep, Operation, Run, RunKind, StandbyStep, StepRun, StepState, Task};

/// A job to create, before it has an ID.
pub(crate) struct JobOrder {
    pub work: JobWork,
    pub source: SourceRef,
    pub agent: Name,
}

/// The jobs that a task would create now.
#[derive(Default)]
pub(crate) struct TaskJobs {
    pub orders: Vec<JobOrder>,
    /// The recovery points of a restore, one for each order.
    pub points: Vec<RecoveryPoint>,
    pub warnings: Vec<String>,
}

/// Starts the next attempt of a step, and returns the jobs to create.
///
/// # Errors
/// `Refused` if the step cannot start. The run is then unchanged.
pub(super) fn start(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    run: &mut Run,
    index: usize,
    now: UnixMillis,
) -> Result<Vec<NewJob>> {
    let step = &run.steps[index];
    let new_job = |number: usize, JobOrder { work, source, agent }: JobOrder| NewJob {
        id: job_id(run, index, number),
        work,
        source,
        agent,
    };
    let (mut ids, mut jobs) = (Vec::<JobId>::new(), Vec::<NewJob>::new());
    // A retried restore repeats only the jobs that did not succeed, and keeps the IDs of the others.
    if step.has_run && !step.jobs.is_empty() && matches!(step.task.operation, Operation::Restore(_)) {
        for (number, id) in step.jobs.iter().enumerate() {
            let job = repeat_order(view, step, *id)?.map(|order| new_job(number, order));
            ids.push(job.as_ref().map_or(*id, |job| job.id));
            jobs.extend(job);
        }
        // Measure the data loss from now on, because the site that is being replaced may have accepted writes since the
        // first attempt.
        if run.at.is_none() {
            for point in &mut run.steps[index].points {
                point.measured_from = now;
            }
        }
    } else {
        let TaskJobs {
            orders,
            points,
            warnings,
        } = task_jobs(view, tails, fleet, run, &step.task, now)?;
        let mut predicted = Vec::new();
        for (order, point) in orders.iter().zip(&points) {
            let job = PlannedRestore {
                task: &step.task,
                work: &order.work,
                point,
                may_block: false,
            };
            predicted.extend(prediction::findings(view, tails, run, &job, now)?);
        }
        jobs.extend(
            orders
                .into_iter()
                .enumerate()
                .map(|(number, order)| new_job(number, order)),
        );
        ids.extend(jobs.iter().map(|job| job.id));
        let subject = format!("step {}", step.task.name);
        for warning in warnings {
            run.add_finding(holdfast_recovery::Finding::new(&subject, &warning, "", false));
        }
        for finding in predicted {
            run.add_finding(finding);
        }
        run.steps[index].points = points;
    }
    run.start_step(index, ids, now);
    Ok(jobs)
}

/// The jobs that a task of this run would create now.
pub(crate) fn task_jobs(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    run: &Run,
    task: &Task,
    now: UnixMillis,
) -> Result<TaskJobs> {
    for agent in task.operation.agents() {
        if view.agent(&agent)?.is_none() {
            let text = format!("there is no agent {agent}; see `holdfastctl get agents`");
            return Err(Error::not_found(text));
        }
    }
    let goal = Goal::of(run, &task.name);
    let action_job = |agent: &Name, action: Action| JobOrder {
        work: JobWork::Action(ActionSpec {
            action,
            drill: (run.kind == RunKind::Drill).then(|| run.plan.name.clone()),
            timeout_ms: task.timeout_ms,
        }),
        source: ActionSpec::source(agent),
        agent: agent.clone(),
    };
    let order = match &task.operation {
        Operation::Approval(_) | Operation::Notify(_) => return Ok(TaskJobs::default()),
        Operation::Restore(step) if run.kind == RunKind::Drill => {
            return drill_jobs::resolve(view, tails, fleet, run, (&task.name, step), now).map(into_task_jobs);
        }
        Operation::Restore(step) => return restore_jobs(view, tails, fleet, step, goal, now),
        Operation::Command(step) => action_job(
            &step.agent,
            Action::Command {
                name: step.name.clone(),
                recovery: host_recovery(view, tails, fleet, run, step, now)?,
            },
        ),
        Operation::Check(step) => action_job(
            &step.agent,
            Action::Check {
                name: step.name.clone(),
            },
        ),
        Operation::Promote(_) if goal.at.is_some() => {
            return Err(Error::invalid(
                "a standby cannot be promoted to an earlier time; omit --at, or restore a backup instead",
            ));
        }
        Operation::Promote(_) if goal.is_consistent => {
            return Err(Error::invalid(
                "a standby cannot be promoted to the last consistent point; use --consistent=false, or restore a \
                 backup instead",
            ));
        }
        Operation::Promote(step) => {
            let (name, force) = (step.name.clone(), step.force || run.force);
            action_job(&step.agent, Action::Promote { name, force })
        }
        Operation::Standby(step) => {
            let (name, snapshot) = (
                step.name.clone(),
                base_backup(view, tails, fleet, step, now)?.snapshot,
            );
            JobOrder {
                source: step.source.clone(),
                ..action_job(
                    &step.agent,
                    Action::BuildStandby {
                        name,
                        snapshot,
                        timeline: step.timeline,
                    },
                )
            }
        }
        Operation::Preflight { agent } => action_job(
            agent,
            Action::Preflight {
                steps: requirements(view, tails, fleet, run, agent, now)?,
            },
        ),
    };
    Ok(TaskJobs {
        orders: vec![order],
        ..TaskJobs::default()
    })
}

/// The arguments of `step`, if it begins the recovery of a host.
fn host_recovery(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    run: &Run,
    step: &NamedStep,
    now: UnixMillis,
) -> Result<Option<HostRecovery>> {
    if step.name.as_str() != STOP {
        return Ok(None);
    }
    let mut snapshots = Vec::new();
    for (task, _) in examined_tasks(run).filter(|(task, _)| matches!(task.operation, Operation::Restore(_))) {
        let jobs = match task_jobs(view, tails, fleet, run, task, now) {
            // That step reports the refusal itself.
            Err(Error::Refused(_)) => continue,
            other => other?,
        };
        let own = (jobs.orders.iter().zip(&jobs.points)).filter(|(order, _)| order.agent == step.agent);
        snapshots.extend(own.map(|(_, point)| point.snapshot));
    }
    Ok(Some(HostRecovery {
        snapshots,
        decisions: step.decisions.clone(),
    }))
}

/// The tasks that a check or a dry run examines, including undo steps. Each comes with a flag that says whether the
/// plan requires it to succeed.
pub(crate) fn examined_tasks(run: &Run) -> impl Iterator<Item = (&Task, bool)> {
    let is_included = |step: &&StepRun| {
        step.state != StepState::Skipped && !matches!(step.task.operation, Operation::Preflight { .. })
    };
    run.steps.iter().filter(is_included).flat_map(|step| {
        let undo = step.task.undo.as_deref().map(|undo| (undo, false));
        std::iter::once((&step.task, !step.task.optional)).chain(undo)
    })
}

fn restore_jobs(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    step: &RestoreStep,
    goal: Goal<'_>,
    now: UnixMillis,
) -> Result<TaskJobs> {
    restore::resolve(view, tails, fleet, step, goal, now, UnixMillis::MAX).map(into_task_jobs)
}

fn into_task_jobs(resolved: restore::ResolvedRestore) -> TaskJobs {
    let mut jobs = TaskJobs {
        warnings: resolved.warnings,
        ..TaskJobs::default()
    };
    for job in resolved.jobs {
        jobs.points.push(job.point);
        jobs.orders.push(JobOrder {
            work: job.work,
            source: job.source,
            agent: job.agent,
        });
    }
    jobs
}

/// Selects the backup that a restore onto the standby's host would use.
fn base_backup(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    step: &StandbyStep,
    now: UnixMillis,
) -> Result<RecoveryPoint> {
    if view
        .source(&step.source)?
        .is_some_and(|source| source.postgres.is_none())
    {
        let text = format!(
            "{} is not a PostgreSQL source, so it cannot have a standby",
            step.source
        );
        return Err(Error::invalid(text));
    }
    let equivalent = RestoreStep {
        source: Some(step.source.clone()),
        agent: Some(step.agent.clone()),
        // A placeholder: only the selected backup is used, and no job is created.
        to: Some("/standby".into()),
        timeline: step.timeline,
        accept_loss: true,
        ..RestoreStep::default()
    };
    let point = restore_jobs(view, tails, fleet, &equivalent, Goal::default(), now)?
        .points
        .pop();
    point.ok_or_else(|| Error::Internal("a restore resolved to no snapshot".into()))
}

/// Returns the jobs that the plan would give to `agent`, for its preflight check. Steps that cannot be resolved are
/// skipped, because they are already reported as findings.
fn requirements(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    run: &Run,
    agent: &Name,
    now: UnixMillis,
) -> Result<Vec<Requirement>> {
    let mut agent_jobs = Vec::new();
    // Undo steps run after all others, in reverse order.
    let (mut tasks, undo): (Vec<&Task>, Vec<&Task>) = examined_tasks(run)
        .map(|(task, _)| task)
        .partition(|task| run.steps.iter().any(|step| step.task.name == task.name));
    tasks.extend(undo.into_iter().rev());
    for task in tasks
        .into_iter()
        .filter(|task| task.operation.agents().contains(agent))
    {
        let orders = match task_jobs(view, tails, fleet, run, task, now) {
            Err(Error::Refused(_)) => continue,
            other => other?.orders,
        };
        let agent_orders = orders.into_iter().filter(|order| order.agent == *agent);
        agent_jobs.extend(agent_orders.map(|order| Requirement {
            step: task.name.clone(),
            work: order.work,
        }));
    }
    Ok(agent_jobs)
}

/// Returns the order that repeats a restore job, unless the job succeeded. The snapshot is the same, so that a group
/// remains consistent.
fn repeat_order(view: &CatalogView, step: &StepRun, id: JobId) -> Result<Option<JobOrder>> {
    let Some(mut job) = view.job(id)? else {
        let text = format!("the record of job {id} has expired; abandon this run and start a new one");
        return Err(Error::not_found(text));
    };
    if job.state == JobState::Succeeded {
        return Ok(None);
    }
    restore::continue_partial(&mut job);
    if step.retry_in_place {
        restore::resume(&mut job.work);
    }
    Ok(Some(JobOrder {
        work: job.work,
        source: job.source,
        agent: job.agent,
    }))
}

/// Derives the ID of job `number` of step `index`, which is always the same for the same attempt. If the catalog is
/// rolled back and starts the attempt again, the agent recognises the ID and refuses to repeat the job.
fn job_id(run: &Run, index: usize, number: usize) -> JobId {
    let mut hasher = blake3::Hasher::new();
    hasher.update(run.id.as_bytes());
    for part in [index as u64, u64::from(run.steps[index].attempts), number as u64] {
        hasher.update(&part.to_le_bytes());
    }
    let mut id = [0; 16];
    hasher.finalize_xof().fill(&mut id[6..]);
    // Jobs are listed and pruned by the time at the start of their ID.
    id[..6].copy_from_slice(&run.started_at.saturating_add(index as u64).to_be_bytes()[2..]);
    JobId(id)
}
