//! Prevents a second run of a plan from overwriting the application data that the first run recovered.

use crate::{
    catalog::{CatalogView, recovery::RecoveryQueries as _},
    error::Result,
};
use holdfast_policy::RestoreStep;
use holdfast_recovery::{Finding, Operation, Run, RunKind, RunState, StepState, Task};

/// Returns a finding if `run` could overwrite data that an earlier real run recovered, including everything written to
/// it since. The finding blocks the run unless `is_allowed`.
pub(crate) fn finding(view: &CatalogView, run: &Run, is_allowed: bool) -> Result<Option<Finding>> {
    let tasks = overwriting_tasks(run);
    for head in view.recovery_runs(&run.plan.name)? {
        if head.kind != RunKind::Real {
            continue;
        }
        // Stop at a run that was undone. Also stop at an unfinished run: the catalog itself then refuses a new one,
        // with its own advice.
        if head.state == RunState::Undone || !head.state.is_over() {
            break;
        }
        let earlier = view.recovery_run(head.id)?;
        if let Some(task) = earlier.and_then(|earlier| first_repeated_task(&tasks, &earlier)) {
            return Ok(Some(Finding::new(
                &format!("step {}", task.name),
                &format!(
                    "run {} already restored data and was not undone, so another run may destroy everything that \
                     was written since",
                    head.id
                ),
                "if the recovered data is no longer needed, use `plan run --repeat`",
                !is_allowed,
            )));
        }
    }
    Ok(None)
}

/// The tasks that can replace existing data. Any other restore refuses an occupied target, unless a command empties it.
fn overwriting_tasks(run: &Run) -> Vec<&Task> {
    let included = run.steps.iter().filter(|step| step.state != StepState::Skipped);
    let (mut follows_command, mut tasks) = (false, Vec::new());
    for task in included.map(|step| &step.task) {
        match &task.operation {
            Operation::Command(_) => follows_command = true,
            // It replaces only an earlier masked copy.
            Operation::Restore(step) if step.masked => {}
            Operation::Restore(step) if follows_command || replaces(step) => tasks.push(task),
            Operation::Standby(_) if follows_command => tasks.push(task),
            _ => {}
        }
    }
    tasks
}

/// Whether a restore may replace existing data. A restore with `into` counts even without `replace`, because a restore
/// command can do anything.
fn replaces(step: &RestoreStep) -> bool {
    step.in_place || step.into.is_some() || step.members.iter().any(replaces)
}

/// Whether a task may write to a server that other agents reach too.
fn may_share_server(task: &Task) -> bool {
    let Operation::Restore(step) = &task.operation else {
        return false;
    };
    step.targets()
        .iter()
        .any(|target| target.into.is_some() && (target.replace || target.existing.is_some()))
}

/// Returns the first of `tasks` that could replace data that `earlier` recovered. After a successful run, any task
/// on the same agent could. An abandoned run may be completed by a new one, so a task then counts only if the same step already
/// succeeded.
fn first_repeated_task<'t>(tasks: &[&'t Task], earlier: &Run) -> Option<&'t Task> {
    let has_recovered = |task: &&Task| {
        earlier.steps.iter().any(|step| {
            step.state == StepState::Succeeded
                && step.task.operation.recovers_data()
                && !step.task.operation.is_masked_copy()
                && (may_share_server(task)
                    || !step.task.operation.agents().is_disjoint(&task.operation.agents()))
                && (earlier.state == RunState::Succeeded || step.task.name == task.name)
        })
    };
    tasks.iter().copied().find(has_recovered)
}
