//! Checks a restore on an agent's host with a dry run there, because only the agent knows which targets it allows.

use super::{
    execute::describe_job,
    fields::{Fields, Target},
    task::Task,
};
use crate::{
    address::Address,
    cli::RestoreArgs,
    cluster::{Cluster, bytes_of},
    commands::{
        get,
        restore::{self, Method, by_kind},
    },
    console::view::command::CommandLine,
    rows::JobRow,
};
use holdfast_client::restore::Work;
use holdfast_core::{
    ErrorKind, JobId, Result,
    fault::{internal, unavailable},
};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};
use std::time::Duration;

/// A dry run is cancelled after this time. The agent may be busy, or the snapshot very large.
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// Checks a task that runs on an agent. `address` must name its snapshot. Returns the template values, whose `state`
/// is `passed`, `failed` or `unknown`.
pub(super) async fn run(cluster: &Cluster, task: &Task, fields: &Fields, address: &Address) -> Value {
    let is_postgres = matches!(task, Task::Files(prepared, _) if prepared.is_postgres);
    let job = match submit(cluster, task, fields, address).await {
        Ok(job) => job,
        Err(fault) => return unknown(&fault.message),
    };
    let finished = tokio::time::timeout(TIME_LIMIT, wait(cluster, job))
        .await
        .unwrap_or_else(|_| Err(unavailable("the dry run did not finish in time")));
    match finished {
        Ok(row) => verdict(row, is_postgres),
        Err(fault) => {
            // A dry run that continues does no harm.
            let _ = cluster.cancel_job(job).await;
            unknown(&fault.message)
        }
    }
}

async fn submit(cluster: &Cluster, task: &Task, fields: &Fields, address: &Address) -> Result<JobId> {
    // Some users may not list agents.
    let agents = get::agents(cluster).await.unwrap_or_default();
    if agents
        .iter()
        .any(|agent| agent.name == fields.agent && !agent.connected)
    {
        return Err(unavailable(format!("agent {} is not connected", fields.agent)));
    }
    let mut command = match task {
        Task::KindOnAgent(agent, spec) => {
            let spec = v1::SourceRestoreSpec {
                dry_run: true,
                ..spec.clone()
            };
            return by_kind::submit(cluster, agent, spec).await;
        }
        // An agent has no dry run for PostgreSQL, but allows the same targets for the backup's files.
        Task::Files(prepared, _) if prepared.is_postgres => {
            let selector = format!("{}@{}", address.source, prepared.resolved.snapshot);
            let mut command = CommandLine::new("restore", &[&selector]);
            command.option("agent", &fields.agent);
            command.option("to", &fields.to);
            command.option("layout", "files");
            for flag in ["in-place", "only-missing", "no-space-check"] {
                command.flag(flag, true);
            }
            command
        }
        _ => fields.command(address, &Target::Implied)?,
    };
    command.flag("dry-run", true);
    let mut args: RestoreArgs = command.parse()?;
    // A separate client, so that the preview does not show its notices twice.
    let cluster = cluster.for_request();
    let planned = Box::pin(restore::plan(&cluster, address.clone(), &mut args)).await?;
    if let Method::Files(prepared) = &planned.method
        && let Work::Agent(dry_run) = &prepared.work
    {
        return dry_run.submit(&cluster).await;
    }
    Err(internal("the restore does not run on an agent"))
}

async fn wait(cluster: &Cluster, job: JobId) -> Result<JobRow> {
    let request = v1::WatchJobRequest {
        job: bytes_of(job.as_bytes()),
    };
    let mut updates = cluster
        .control()
        .watch_job(request)
        .await
        .map_err(from_status)?
        .into_inner();
    while let Some(update) = updates.message().await.map_err(from_status)? {
        let row = update.job.map(JobRow::try_from).transpose()?;
        if let Some(row) = row.filter(JobRow::is_over) {
            return Ok(row);
        }
    }
    Err(unavailable("the connection to the controller was lost"))
}

/// For PostgreSQL, only the permission for the target applies to the real restore.
fn verdict(row: JobRow, is_postgres: bool) -> Value {
    let reason = row.error.clone().unwrap_or_default();
    let config_option = restore::original::config_option(&row.findings);
    let description = describe_job(row);
    match description.outcome.map_err(|fault| fault.kind) {
        Ok(()) if is_postgres => context! { state => "passed" },
        Ok(()) => context! {
            state => "passed",
            statement => description.statement,
            messages => Serde(description.messages),
        },
        Err(ErrorKind::Denied) => {
            let is_outside_targets = config_option.is_some();
            context! { state => "failed", is_denied => true, is_outside_targets, reason, config_option }
        }
        Err(ErrorKind::Unsupported | ErrorKind::Interrupted) => unknown(&reason),
        Err(_) if is_postgres => unknown(&reason),
        Err(_) => context! { state => "failed", reason },
    }
}

fn unknown(reason: &str) -> Value {
    context! { state => "unknown", reason }
}
