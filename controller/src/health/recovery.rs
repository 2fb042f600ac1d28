//! Recovery plans that could not run, and runs that need a person.

use super::Concern;
use crate::{catalog::recovery::RecoveryQueries as _, error::Result, recovery::readiness::Surroundings};
use holdfast_recovery::{RunKind, RunState};

pub(super) fn concerns(surroundings: &Surroundings<'_>) -> Result<Vec<Concern>> {
    let (view, mut concerns) = (surroundings.view, Vec::new());
    for record in view.recovery_plans()? {
        let name = &record.name;
        let concern = |key: &str, text: String| {
            Concern::new(format!("plan {name} {key}"), format!("plan {name}"), text)
        };
        let heads = view.recovery_runs(name)?;
        if let Some(head) = heads
            .iter()
            .find(|head| head.kind == RunKind::Real && !head.state.is_over())
        {
            let id = head.id;
            let text = match (head.state, view.recovery_run(id)?) {
                (RunState::Stopped, Some(run)) => format!("run {id} is stopped ({})", run.reason),
                (RunState::Waiting, _) => format!("run {id} is waiting for approval"),
                _ => continue,
            };
            concerns
                .push(concern(&format!("run {id}"), text).helps(format!("see holdfastctl plan show {name}")));
            continue;
        }
        let problems = match record.plan() {
            Ok(plan) => surroundings.readiness(&plan)?.problems,
            Err(error) => vec![error.to_string()],
        };
        let text = match &problems[..] {
            [] => continue,
            [only] => format!("it is not ready to run ({only})"),
            [first, others @ ..] => format!("it is not ready to run ({first}; and {} more)", others.len()),
        };
        concerns.push(concern("readiness", text).helps(format!("see holdfastctl plan check {name}")));
    }
    Ok(concerns)
}
