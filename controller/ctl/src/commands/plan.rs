//! `plan`: checks and runs recovery plans, and controls their runs.
//!
//! A *run* is one check, dry run, drill or real execution of a plan. The controller performs it; these commands start
//! or control it, and usually wait for its result.

pub(crate) mod drill;
mod follow;
pub(crate) mod host;
mod protect;
mod summary;

use crate::{
    cli::{FollowArgs, PlanCommand, RunPlanArgs},
    cluster::{Cluster, Control, request_id},
    output::{self, Format},
    prompt,
    recovery::{self, RunReport},
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result,
    fault::{invalid, io},
};
use holdfast_proto::v1;
use holdfast_recovery::{RecoveryPlan, RunKind};
use std::io::{IsTerminal as _, stdin, stdout};

pub(crate) async fn run(cluster: &Cluster, command: PlanCommand) -> Result<()> {
    let control_request = |run: String, action: &str| v1::ControlRecoveryRunRequest {
        request_id: request_id(),
        run,
        action: action.into(),
        ..v1::ControlRecoveryRunRequest::default()
    };
    match command {
        PlanCommand::Check {
            plan,
            agents,
            consistency,
            output,
        } => {
            let request = v1::StartRecoveryRunRequest {
                consistent: consistency.consistent,
                agents,
                ..start_request(&plan, RunKind::Check)
            };
            let id = start(cluster, request).await?;
            wait_and_report(
                cluster,
                &id,
                FollowArgs {
                    detach: false,
                    output,
                },
            )
            .await
        }
        PlanCommand::Drill(command) => drill::run(cluster, command).await,
        PlanCommand::Run(args) => run_plan(cluster, args).await,
        PlanCommand::Protect(args) => protect::run(cluster, &args).await,
        PlanCommand::Stop {
            run,
            now,
            abandon,
            follow,
        } => {
            let request = control_request(run, if abandon { "abandon" } else { "stop" });
            let id = control(cluster, v1::ControlRecoveryRunRequest { now, ..request }).await?;
            summary::print(
                &fetch_report(cluster, &id, follow.detach).await?,
                follow.output.output,
            )
        }
        PlanCommand::Resume(args) => {
            let request = v1::ControlRecoveryRunRequest {
                retry: args.retry,
                skip: args.skip,
                in_place: args.in_place,
                force: args.force,
                ..control_request(args.run, "resume")
            };
            wait_and_report(cluster, &control(cluster, request).await?, args.follow).await
        }
        PlanCommand::Undo { run, yes, follow } => {
            let question = format!("Run the undo steps of {run}?");
            confirm(&question, yes, follow.output.output).await?;
            wait_and_report(
                cluster,
                &control(cluster, control_request(run, "undo")).await?,
                follow,
            )
            .await
        }
        PlanCommand::Approve { run, step, output } => {
            let request = v1::ControlRecoveryRunRequest {
                step: step.unwrap_or_default(),
                ..control_request(run, "approve")
            };
            let id = control(cluster, request).await?;
            let report = recovery::run(cluster, &id).await?;
            output::report_as(&report, output.output, || {
                format!("run {id} of plan {}: approved\n", report.plan)
            })
        }
        PlanCommand::Runs { plan, all, output } => {
            let mut rows = recovery::runs(cluster, plan.as_ref().map(Name::as_str)).await?;
            rows.retain(|row| all || row.is_executed());
            output::print(&output::rows(&rows, output.output)?)
        }
        PlanCommand::Show { run, follow, output } => {
            let report = recovery::run(cluster, &run).await?;
            if follow {
                wait_and_report(
                    cluster,
                    &report.id.to_string(),
                    FollowArgs {
                        detach: false,
                        output,
                    },
                )
                .await
            } else {
                output::print(&summary::render(&report, output.output)?)
            }
        }
    }
}

/// Creates or updates a recovery plan. Returns `(created, changed)`.
pub(super) async fn put(cluster: &Cluster, plan: &RecoveryPlan) -> Result<(bool, bool)> {
    let request = v1::PutRecoveryPlanRequest {
        request_id: request_id(),
        document: plan.to_json().map_err(invalid)?,
    };
    let response = cluster.call(Control::put_recovery_plan, &request).await?;
    Ok((response.created, response.changed))
}

pub(super) async fn delete(cluster: &Cluster, name: &Name) -> Result<()> {
    let request = v1::DeleteRecoveryPlanRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    cluster.call(Control::delete_recovery_plan, &request).await?;
    Ok(())
}

async fn run_plan(cluster: &Cluster, args: RunPlanArgs) -> Result<()> {
    let at = args
        .at
        .as_deref()
        .map(|text| super::backup::snapshot::parse_time_option("--at", text))
        .transpose()?;
    let kind = if args.dry_run {
        RunKind::DryRun
    } else {
        RunKind::Real
    };
    let question = format!(
        "Run plan {}? It executes commands and restores on your hosts.",
        args.plan
    );
    confirm(&question, args.yes || args.dry_run, args.follow.output.output).await?;
    let request = v1::StartRecoveryRunRequest {
        // In the protocol, 0 selects the newest state, so a requested time of 0 is sent as 1.
        at: at.map_or(0, |at| at.max(1)),
        agents: args.agents,
        skip: args.skip,
        force: args.force,
        repeat: args.repeat,
        consistent: args.consistency.consistent,
        ..start_request(&args.plan, kind)
    };
    wait_and_report(cluster, &start(cluster, request).await?, args.follow).await
}

fn start_request(plan: &Name, kind: RunKind) -> v1::StartRecoveryRunRequest {
    v1::StartRecoveryRunRequest {
        request_id: request_id(),
        plan: plan.to_string(),
        kind: kind.as_str().into(),
        ..v1::StartRecoveryRunRequest::default()
    }
}

/// Starts a run and returns its ID.
async fn start(cluster: &Cluster, request: v1::StartRecoveryRunRequest) -> Result<String> {
    Ok(cluster.call(Control::start_recovery_run, &request).await?.run)
}

/// Applies an action, such as stop or resume, to a run and returns the run's ID.
async fn control(cluster: &Cluster, request: v1::ControlRecoveryRunRequest) -> Result<String> {
    Ok(cluster.call(Control::control_recovery_run, &request).await?.run)
}

/// Waits for the run's final report, or returns its current report if `detach` is set.
async fn fetch_report(cluster: &Cluster, id: &str, detach: bool) -> Result<RunReport> {
    if detach {
        recovery::run(cluster, id).await
    } else {
        follow::follow(cluster, id).await
    }
}

/// Waits for a run, prints its summary, and derives the exit code from its result.
async fn wait_and_report(cluster: &Cluster, id: &str, args: FollowArgs) -> Result<()> {
    let report = fetch_report(cluster, id, args.detach).await?;
    summary::print(&report, args.output.output)?;
    if args.detach {
        Ok(())
    } else {
        summary::outcome(&report)
    }
}

/// Asks for confirmation, but only in an interactive session.
async fn confirm(question: &str, is_confirmed: bool, format: Format) -> Result<()> {
    let is_interactive =
        matches!(format, Format::Table | Format::Wide) && stdin().is_terminal() && stdout().is_terminal();
    if is_confirmed || !is_interactive {
        return Ok(());
    }
    output::report(&format!("{} [y/N] ", holdfast_core::escape(question)));
    if prompt::consent().await.map_err(io("read the answer"))? {
        return Ok(());
    }
    Err(Fault::new(
        ErrorKind::Interrupted,
        "cancelled; nothing was changed",
    ))
}
