//! Finds the members of a restored group that no step of the plan recovers.

use crate::{
    catalog::{CatalogView, query::groups::GroupQueries as _},
    error::Result,
    fleet::Fleet,
};
use holdfast_core::{Name, SourceRef};
use holdfast_recovery::{Finding, Operation, PromoteStep, RecoveryPlan, Run, RunKind};
use std::collections::BTreeSet;

/// Returns a finding for each omitted member. An omission fails a check, but does not prevent a real run from
/// recovering the other members.
pub(super) fn findings(view: &CatalogView, fleet: &dyn Fleet, run: &Run) -> Result<Vec<Finding>> {
    let plan = &run.plan;
    let (mut groups, mut included) = (
        BTreeSet::<Name>::new(),
        BTreeSet::<SourceRef>::from_iter(plan.omit.clone()),
    );
    for task in plan.tasks() {
        match task.operation {
            Operation::Restore(step) => {
                included.extend(step.targets().into_iter().filter_map(|target| target.source));
                groups.extend(step.group);
            }
            Operation::Standby(step) => included.extend([step.source]),
            Operation::Promote(step) => included.extend(promoted_source(fleet, plan, &task.name, &step)),
            _ => {}
        }
    }
    let mut findings = Vec::new();
    for name in groups {
        let members = view
            .group(&name)?
            .into_iter()
            .flat_map(|group| group.spec.members);
        findings.extend(members.filter(|member| !included.contains(member)).map(|member| {
            Finding::new(
                &format!("group {name}"),
                &format!("no step recovers its member {member}"),
                "add it to a restore step or, if the application does not need it, to the plan's `omit`",
                run.kind != RunKind::Real,
            )
        }));
    }
    Ok(findings)
}

/// Returns the source whose standby the step `name` promotes. Only `agent.toml` names that source, and a connected
/// agent reports it. While the agent is offline, the source is inferred from the plan's other steps and drill settings.
pub(super) fn promoted_source(
    fleet: &dyn Fleet,
    plan: &RecoveryPlan,
    name: &str,
    step: &PromoteStep,
) -> Option<SourceRef> {
    // The agent's queue report also lists its standbys.
    let mut standbys = fleet
        .queues(&step.agent)
        .into_iter()
        .flat_map(|queues| queues.standbys);
    let reported = standbys.find(|standby| standby.name == step.name.as_str());
    let built = || {
        plan.tasks().into_iter().find_map(|task| match task.operation {
            Operation::Standby(built) if built.agent == step.agent && built.name == step.name => {
                Some(built.source)
            }
            _ => None,
        })
    };
    (reported.and_then(|standby| standby.source.parse().ok()))
        .or_else(built)
        .or_else(|| plan.drill_source(name).cloned())
}
