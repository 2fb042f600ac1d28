//! Plan checks that depend on the order of steps. Agents cannot make them, because an agent sees only its own steps and
//! the present state of its host.

use holdfast_core::Name;
use holdfast_recovery::{Finding, Operation, Run, StepState, Task};

/// Whether an earlier step may change the target of a task, so that a dry run against its present state proves nothing.
///
/// A command on the same host may empty a directory or stop a server, and a person may do so before an approval. A server that
/// receives a restore may be started from any host.
pub(super) fn may_be_prepared(run: &Run, task: &Task, agent: &Name) -> bool {
    let has_server = matches!(&task.operation, Operation::Restore(step)
        if step.targets().iter().any(|target| target.into.is_some()));
    let is_undo = included_tasks(run).all(|other| other.name != task.name);
    is_undo
        || included_tasks(run).any(|other| {
            other.stage < task.stage
                && match &other.operation {
                    Operation::Command(step) => has_server || step.agent == *agent,
                    Operation::Approval(_) => true,
                    Operation::Standby(_) | Operation::Promote(_) => has_server,
                    Operation::Restore(step) => {
                        has_server && step.targets().iter().any(|target| target.start)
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
