//! Alerts for recovery plans that are not ready to run, runs that need an operator, and recovered data that has no
//! backup.

use super::{Concern, Kind, kinds};
use crate::{
    catalog::{Queries as _, recovery::RecoveryQueries as _},
    error::Result,
    recovery::{readiness::PlanCheckContext, recovered, succession},
};
use holdfast_core::Name;
use holdfast_recovery::{RecoveryPlan, RunKind, RunState};

pub(super) fn concerns(context: &PlanCheckContext<'_>) -> Result<Vec<Concern>> {
    let (view, mut concerns) = (context.view, Vec::new());
    for record in view.recovery_plans()? {
        let name = &record.name;
        let concern = |kind: Kind, key: &str, text: String| {
            Concern::new(kind, format!("plan {name} {key}"), format!("plan {name}"), text)
        };
        let mut unprotected = recovered::find(view, context.fleet, name)?;
        for original in unprotected.iter().filter_map(|data| data.original.as_ref()) {
            let mut links = view
                .source(original)?
                .into_iter()
                .flat_map(|source| source.successions);
            if let Some(link) =
                links.find(|link| link.plan == *name && !link.is_in_force() && !link.is_reversed)
            {
                let finding = succession::undecided(original, &link);
                let text = format!("{}: {}", finding.subject, finding.problem);
                concerns.push(
                    concern(kinds::successor_undecided(name), "successor", text).with_remedy(finding.remedy),
                );
                break;
            }
        }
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
                ..concern(
                    kinds::recovered_unprotected(&first.agent, name),
                    "unprotected",
                    text,
                )
            };
            concerns.push(concern.broken().with_remedy(format!(
                "run `holdfast-agent protect recovered` on {}, or `holdfastctl plan protect {name} --dismiss` if that data \
                 is not in use",
                first.agent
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
                concern(kinds::run_needs_operator(name), &format!("run {id}"), text)
                    .with_remedy(format!("see holdfastctl plan show {name}")),
            );
            continue;
        }
        let problems = match record.plan() {
            Ok(plan) if plan.recovers_host() => continue,
            Ok(plan) => context.readiness(&plan)?.problems,
            Err(error) => vec![error.to_string()],
        };
        if let (false, Ok(plan)) = (problems.is_empty(), record.plan())
            && let Some(standby) = used_standby(context, &plan)?
        {
            let text = format!(
                "it is not ready to run as written, because a recovery has used its standby {standby}"
            );
            let remedy =
                format!("name a new standby in it, or use `holdfastctl plan check {name} --agent NEW`");
            concerns.push(Concern {
                is_quiet: true,
                ..concern(kinds::plan_standby_used(name), "standby", text).with_remedy(remedy)
            });
            continue;
        }
        let text = match &problems[..] {
            [] => continue,
            [only] => format!("it is not ready to run ({only})"),
            [first, others @ ..] => format!("it is not ready to run ({first}; and {} more)", others.len()),
        };
        concerns.push(
            concern(kinds::plan_not_ready(name), "readiness", text)
                .with_remedy(format!("see holdfastctl plan check {name}")),
        );
    }
    Ok(concerns)
}

/// A standby of the plan that runs the application now, or that was lost while it did.
fn used_standby(context: &PlanCheckContext<'_>, plan: &RecoveryPlan) -> Result<Option<Name>> {
    let moves = context.current(plan)?.moves;
    Ok(plan.standbys().into_iter().find(|standby| {
        moves.values().any(|agent| agent == standby)
            || (moves.contains_key(standby) && !context.fleet.is_connected(standby))
    }))
}
