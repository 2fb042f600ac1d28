//! Alerts for recovery plans that are not ready to run, runs that need an operator, and recovered data that has no
//! backup.

use super::Concern;
use crate::{
    catalog::recovery::RecoveryQueries as _,
    error::Result,
    recovery::{readiness::PlanCheckContext, recovered},
};
use holdfast_recovery::{RunKind, RunState};

pub(super) fn concerns(context: &PlanCheckContext<'_>) -> Result<Vec<Concern>> {
    let (view, mut concerns) = (context.view, Vec::new());
    for record in view.recovery_plans()? {
        let name = &record.name;
        let concern = |key: &str, text: String| {
            Concern::new(format!("plan {name} {key}"), format!("plan {name}"), text)
        };
        let mut unprotected = recovered::find(view, context.fleet, name)?;
        unprotected.retain(|data| !data.is_backed_up);
        if let Some(first) = unprotected.first() {
            let subject =
                (first.original.as_ref()).map_or_else(|| format!("step {}", first.step), ToString::to_string);
            let others = match unprotected.len() - 1 {
                0 => String::new(),
                count => format!(", and {count} more"),
            };
            let text = format!(
                "the recovered application is unprotected, because it has not been backed up since the run ({subject} on \
                 agent {}{others})",
                first.agent
            );
            let concern = Concern {
                since: first.since,
                ..concern("unprotected", text)
            };
            concerns.push(concern.broken().with_remedy(format!(
                "run `holdfastctl plan protect {name}`, with --dismiss if that data is not in use"
            )));
        }
        let runs = view.recovery_runs(name)?;
        if let Some(run_summary) = runs
            .iter()
            .find(|run_summary| run_summary.kind == RunKind::Real && !run_summary.state.is_over())
        {
            let id = run_summary.id;
            let text = match (run_summary.state, view.recovery_run(id)?) {
                (RunState::Stopped, Some(run)) => format!("run {id} is stopped ({})", run.reason),
                (RunState::Waiting, _) => format!("run {id} is waiting for approval"),
                _ => continue,
            };
            concerns.push(
                concern(&format!("run {id}"), text).with_remedy(format!("see holdfastctl plan show {name}")),
            );
            continue;
        }
        let problems = match record.plan() {
            Ok(plan) => context.readiness(&plan)?.problems,
            Err(error) => vec![error.to_string()],
        };
        let text = match &problems[..] {
            [] => continue,
            [only] => format!("it is not ready to run ({only})"),
            [first, others @ ..] => format!("it is not ready to run ({first}; and {} more)", others.len()),
        };
        concerns.push(concern("readiness", text).with_remedy(format!("see holdfastctl plan check {name}")));
    }
    Ok(concerns)
}
