//! Plan checks that depend on the order of steps. Agents cannot make them, because an agent sees only its own steps and
//! the present state of its host.

use holdfast_core::Name;
use holdfast_recovery::{Finding, Operation, Run, StepState, Task};

/// Whether an earlier step may change the target of `task` before it runs. If so, a problem with the target's present
/// state does not prove that the task will fail.
///
/// A command on the same host may empty a directory or stop a server, and an operator may do the same before an
/// approval. If the task restores into a server, a step on any host may start that server.
pub(super) fn may_be_prepared(run: &Run, task: &Task, agent: &Name) -> bool {
    let restores_into_server = matches!(&task.operation, Operation::Restore(step)
        if step.targets().iter().any(|target| target.into.is_some()));
    // A task that is not among the run's steps is an undo step, which runs after the others.
    let is_undo = included_tasks(run).all(|other| other.name != task.name);
    is_undo
        || included_tasks(run).any(|other| {
            other.stage < task.stage
                && match &other.operation {
                    Operation::Command(step) => restores_into_server || step.agent == *agent,
                    Operation::Approval(_) => true,
                    Operation::Standby(_) | Operation::Promote(_) => restores_into_server,
                    Operation::Restore(step) => {
                        restores_into_server && step.targets().iter().any(|target| target.start)
                    }
                    Operation::Check(_) | Operation::Notify(_) | Operation::Preflight { .. } => false,
                }
        })
}

/// Returns a finding for each restore that runs at the same time as another one in the same directory tree.
pub(super) fn concurrent_overlaps(run: &Run) -> Vec<Finding> {
    let restores: Vec<_> = included_tasks(run)
        .filter_map(|task| match &task.operation {
            Operation::Restore(step) => Some((task, step.targets())),
            _ => None,
        })
        .collect();
    let mut findings = Vec::new();
    for (index, (task, targets)) in restores.iter().enumerate() {
        let other = restores[..index].iter().find(|(other, other_targets)| {
            other.stage == task.stage
                && targets.iter().any(|target| {
                    other_targets
                        .iter()
                        .any(|other_target| target.overlaps(other_target))
                })
        });
        findings.extend(other.map(|(other, _)| {
            Finding::new(
                &format!("step {}", task.name),
                &format!(
                    "its target overlaps that of step {}, which runs at the same time",
                    other.name
                ),
                "restore the inner directory in a later step",
                !task.optional,
            )
        }));
    }
    findings
}

fn included_tasks(run: &Run) -> impl Iterator<Item = &Task> {
    let steps = run.steps.iter().filter(|step| step.state != StepState::Skipped);
    steps.map(|step| &step.task)
}
