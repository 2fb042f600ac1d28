//! Starting, cleaning up and closing drills.

use crate::{
    apply::{Context, Outcome, jobs, refuse},
    command::Reply,
    drills::{
        Cleanup, DrillChange, DrillQueries as _, DrillRecord, OpenDrill, REPORTS_KEPT, open_key,
        records_prefix,
    },
    kv::Read,
    model::{ActionSpec, JobWork},
    query::Queries as _,
    recovery::RecoveryQueries as _,
};
use holdfast_core::{JobId, Name};
use holdfast_net::drill_report::Report;
use holdfast_recovery::{Run, RunId, RunKind};
use std::collections::BTreeSet;

pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &DrillChange) -> Outcome {
    match change {
        DrillChange::Start(run) => start(cx, run),
        DrillChange::CleanUp {
            plan,
            run,
            agent,
            job,
        } => clean_up(cx, plan, *run, agent, *job),
        DrillChange::Finish { plan, run, report } => finish(cx, plan, *run, report.as_deref()),
    }
}

/// Whether a change made by the controller is audited. The start of a scheduled drill and every result are, unless they
/// were refused.
pub(crate) fn is_audited(change: &DrillChange, reply: &Reply) -> bool {
    !matches!(change, DrillChange::CleanUp { .. }) && !matches!(reply, Reply::Refused(_))
}

fn start<R: Read>(cx: &mut Context<'_, '_, R>, run: &Run) -> Outcome {
    let plan = &run.plan.name;
    match cx.txn.open_drill(plan)? {
        // A repeated request.
        Some(open) if open.run == run.id => return Ok(Reply::Done),
        Some(open) => {
            return refuse::conflict(format!(
                "drill {} of plan {plan} has not finished; see `holdfastctl plan runs {plan}`",
                open.run
            ));
        }
        None => {}
    }
    let runs = cx.txn.recovery_runs(plan)?;
    if runs
        .iter()
        .any(|run| run.kind == RunKind::Real && run.state.is_active())
    {
        return refuse::conflict(format!("plan {plan} cannot be drilled while it is running"));
    }
    let agents: BTreeSet<Name> = run
        .steps
        .iter()
        .flat_map(|step| step.task.operation.agents())
        .collect();
    let cleanup = JobWork::DrillCleanup(plan.clone());
    for agent in &agents {
        // An unfinished cleanup job of the previous drill would remove the data of this one.
        if let Some(job) = cx
            .txn
            .active_jobs(Some(agent))?
            .iter()
            .find(|job| job.work == cleanup)
        {
            return refuse::conflict(format!(
                "agent {agent} has not cleaned up after the previous drill (job {}); check that it is running",
                job.id
            ));
        }
    }
    super::start(cx, run.clone())?;
    let cleanup = agents.into_iter().map(|agent| Cleanup {
        agent,
        job: None,
        attempts: 0,
    });
    let open = OpenDrill {
        plan: plan.clone(),
        run: run.id,
        number: cx.index,
        started_at: cx.now,
        cleanup: cleanup.collect(),
    };
    cx.txn.put(open_key(plan), &open)?;
    Ok(Reply::Done)
}

/// Creates the job that removes the drill's data from `agent`, unless an earlier cleanup job is unfinished.
fn clean_up<R: Read>(
    cx: &mut Context<'_, '_, R>,
    plan: &Name,
    run: RunId,
    agent: &Name,
    job: JobId,
) -> Outcome {
    let mut open = find(cx, plan, run)?;
    let Some(cleanup) = open.cleanup.iter_mut().find(|cleanup| cleanup.agent == *agent) else {
        return refuse::not_found(format!("agent {agent} has no part in drill {run}"));
    };
    let previous = cleanup.job.map(|job| cx.txn.job(job)).transpose()?.flatten();
    if previous.is_some_and(|job| !job.state.is_over()) {
        return Ok(Reply::Done);
    }
    (cleanup.job, cleanup.attempts) = (Some(job), cleanup.attempts.saturating_add(1));
    cx.txn.put(open_key(plan), &open)?;
    jobs::create(
        cx,
        job,
        &JobWork::DrillCleanup(plan.clone()),
        &ActionSpec::source(agent),
        agent,
    )
}

/// Closes a drill and stores its report, if it has one.
fn finish<R: Read>(cx: &mut Context<'_, '_, R>, plan: &Name, run: RunId, report: Option<&Report>) -> Outcome {
    let open = find(cx, plan, run)?;
    cx.txn.delete(open_key(plan));
    let (Some(report), Some(_)) = (report, cx.txn.recovery_run(run)?) else {
        return Ok(Reply::Done);
    };
    // Delete the oldest reports to make space for the new one.
    let prefix = records_prefix(plan);
    for (key, _) in cx
        .txn
        .page(&prefix, None, REPORTS_KEPT)?
        .into_iter()
        .skip(REPORTS_KEPT - 1)
    {
        cx.txn.delete(key);
    }
    let record = DrillRecord {
        started_at: open.started_at,
        report: report.clone(),
    };
    // The bits of the drill's number are inverted, so that the newest report sorts first.
    cx.txn
        .put([&prefix[..], &(!open.number).to_be_bytes()[..]].concat(), &record)?;
    Ok(Reply::Done)
}

fn find<R: Read>(cx: &Context<'_, '_, R>, plan: &Name, run: RunId) -> Outcome<OpenDrill> {
    match cx.txn.open_drill(plan)? {
        Some(open) if open.run == run => Ok(open),
        _ => refuse::conflict(format!("drill {run} is already closed")),
    }
}
