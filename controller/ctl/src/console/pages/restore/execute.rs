//! Starts a previewed restore, and reports its progress and result.

use super::{
    runs::{Controls, Pending, Runs, State},
    task::{Task, restore_logs},
};
use crate::{
    cluster::{Cluster, bytes_of, retry},
    commands::{
        access::audit::RestoreRecord,
        restore::{by_kind, description::Description, start_server},
    },
    console::http::failure::Failure,
    rows::{ClusterReportRow, JobRow},
};
use holdfast_client::restore::{LocalRestore, Work, with_spool_hint};
use holdfast_core::{
    Code, ErrorKind, Fault, JobId, Result,
    fault::{conflict, unavailable},
    message,
};
use holdfast_proto::{job_state, v1};
use holdfast_restore::{
    RestoreOptions,
    plan::{OnPlan, Paths, Plan},
};
use minijinja::{Value, context, value::Serde};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// Seconds between reloads of a restore that is in progress.
const REFRESH_SECONDS: u32 = 2;
/// How long the console waits for an interrupted restore before it exits. Exiting earlier is safe, because a killed
/// restore can be resumed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for the other restores, which have to stop temporary servers and remove temporary files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the restore in a task, so that it does not depend on the browser's connection.
pub(super) fn start(cluster: Cluster, runs: &Arc<Runs>, id: u64) -> Result<()> {
    // A repeated submission only shows the run.
    let Some((pending, controls)) = runs.claim(id)? else {
        return Ok(());
    };
    let runs = Arc::clone(runs);
    tokio::spawn(async move {
        let state = run(&cluster, pending, controls).await;
        runs.set(id, state);
    });
    Ok(())
}

async fn run(cluster: &Cluster, pending: Pending, controls: Controls) -> State {
    let record = RestoreRecord::of(&pending.args);
    let description = match &pending.task {
        Task::Files(prepared, changes) => match &prepared.work {
            Work::Local(restore) => record
                .around(
                    cluster,
                    Box::pin(restore_locally(restore, changes.as_deref().cloned(), &controls)),
                )
                .await
                .map_err(|fault| with_spool_hint(fault, prepared.open_tail.clone())),
            Work::Agent(restore) => return submitted(restore.submit(cluster).await, &pending),
        },
        Task::KindOnAgent(agent, spec) => {
            return submitted(by_kind::submit(cluster, agent, spec.clone()).await, &pending);
        }
        Task::Kind(restore) => {
            let options = RestoreOptions {
                progress: controls.progress,
                cancel: controls.cancel,
                ..restore.options()
            };
            record
                .around(cluster, Box::pin(restore.run(options)))
                .await
                .map(Description::of_report)
        }
        Task::Logs { restore, dry_run } => {
            let restoring = restore_logs(Arc::clone(restore), *dry_run, controls.cancel);
            record.around(cluster, restoring).await
        }
    };
    let mut description = description.unwrap_or_else(Description::of_failure);
    let saved = match &pending.task {
        Task::Files(prepared, _) => match &prepared.work {
            Work::Local(restore) => restore.aside.notes(),
            Work::Agent(_) => Vec::new(),
        },
        Task::Kind(restore) => restore.aside.notes(),
        Task::KindOnAgent(..) | Task::Logs { .. } => Vec::new(),
    };
    description
        .messages
        .extend(saved.iter().map(|note| format!("note: {note}")));
    State::Finished(result_view(description))
}

/// The state after the controller has answered the request for a job.
fn submitted(answer: Result<JobId>, pending: &Pending) -> State {
    let fault = match answer {
        Ok(job) => return State::Submitted(job),
        Err(fault) if fault.kind == ErrorKind::ApprovalNeeded => {
            return State::NeedsApproval(Arc::clone(pending), fault);
        }
        Err(fault) if fault.kind.is_transient() => {
            fault.with_hint("The job may have been created. Check the jobs before you try again.")
        }
        Err(fault) => fault,
    };
    State::Finished(result_view(Description::of_failure(fault)))
}

/// Interrupts the restore that runs in this process, and gives it time to finish the files that it is writing.
pub(in crate::console) async fn stop(runs: &Runs) {
    let Some(controls) = runs.running() else { return };
    controls.interruption.cancel(&controls.cancel);
    if controls.is_starting_server.load(Relaxed) {
        message!(
            "warning: the server in {} is still recovering, and continues to run",
            controls.target
        );
    } else if !controls.is_resumable {
        message!(
            "warning: the restore to {} was interrupted and may be incomplete; waiting for it to stop",
            controls.target
        );
    } else {
        message!(
            "warning: the restore to {} was interrupted; repeat it with --in-place to resume",
            controls.target
        );
    }
    let timeout = if controls.is_resumable {
        STOP_TIMEOUT
    } else {
        CLEANUP_TIMEOUT
    };
    let deadline = Instant::now() + timeout;
    while runs.running().is_some() && Instant::now() < deadline {
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

/// Runs a restore on this machine. It is refused if it would replace other files than the `previewed` restore plan
/// showed.
async fn restore_locally(
    restore: &LocalRestore,
    previewed: Option<Plan>,
    controls: &Controls,
) -> Result<Description> {
    let is_outdated = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_outdated);
    let options = RestoreOptions {
        on_plan: OnPlan::new(move |plan| {
            let is_same = previewed
                .as_ref()
                .is_some_and(|previewed| replaces_same_files(previewed, plan));
            flag.store(!is_same, Relaxed);
            is_same
        }),
        progress: Arc::clone(&controls.progress),
        cancel: Arc::clone(&controls.cancel),
        ..restore.options()
    };
    let is_dry_run = options.dry_run;
    let outcome = restore.run(options).await;
    if is_outdated.load(Relaxed) {
        return Err(conflict("The target has changed since the preview, so other files would be replaced. Nothing was restored.",
        )
        .with_hint("Preview the restore again."));
    }
    let outcome = outcome?;
    let mut cluster = outcome.cluster.clone().map(ClusterReportRow::from);
    let mut started = Ok(());
    if let (Some(cluster), Some(start)) = (&mut cluster, restore.server()) {
        controls.is_starting_server.store(true, Relaxed);
        started = start_server(cluster, start, None, Arc::clone(&controls.cancel)).await;
    }
    let mut description = Description::of_local(&outcome, cluster.as_ref(), is_dry_run);
    description.outcome = started.and(description.outcome);
    Ok(description)
}

/// Whether two restore plans replace or delete the same existing files. Long path lists are truncated, and then only
/// their counts and sizes are compared.
fn replaces_same_files(previewed: &Plan, current: &Plan) -> bool {
    let key = |paths: &Paths| {
        let mut listed = paths.listed.clone();
        listed.sort_unstable();
        // A truncated list is left out, because its content depends on the order of the walk.
        (
            paths.count,
            paths.bytes,
            (listed.len() as u64 == paths.count).then_some(listed),
        )
    };
    let replaced = |plan: &Plan| {
        [
            &plan.older,
            &plan.newer,
            &plan.overwritten,
            &plan.delete,
            &plan.side_files,
        ]
        .map(key)
    };
    replaced(previewed) == replaced(current)
}

pub(super) async fn cancel(cluster: &Cluster, state: State) -> Result<()> {
    match state {
        State::Running(controls) => controls.interruption.cancel(&controls.cancel),
        State::Submitted(job) => {
            cluster.cancel_job(job).await?;
        }
        _ => return Err(conflict("This restore is not running.")),
    }
    Ok(())
}

/// Returns the template values for a restore in this state.
pub(super) async fn view(cluster: &Cluster, state: State) -> Value {
    match state {
        State::Previewed(..) => context! { state => "preview" },
        State::Expired => context! { state => "expired" },
        State::Running(controls) => {
            let ((files, _), (bytes, total)) = (controls.progress.files(), controls.progress.bytes());
            let phase = match (
                controls.cancel.load(Relaxed),
                controls.is_starting_server.load(Relaxed),
            ) {
                (true, _) => "cancelling",
                (false, true) => "starting the server and replaying WAL",
                (false, false) => "restoring",
            };
            progress_view(phase, files, bytes, total)
        }
        State::Submitting => context! { state => "submitting", refresh => 1 },
        State::NeedsApproval(_, fault) => {
            context! { state => "approval", failure => Failure::from(fault).view() }
        }
        State::Submitted(job) => {
            let values = job_view(cluster, job).await.unwrap_or_else(|fault| {
                let refresh = fault.kind.is_transient().then_some(REFRESH_SECONDS);
                context! { state => "unknown", refresh, failure => Failure::from(fault).view() }
            });
            context! { job => job.to_string(), ..values }
        }
        State::Finished(values) => values,
    }
}

async fn job_view(cluster: &Cluster, id: JobId) -> Result<Value> {
    let request = v1::WatchJobRequest {
        job: bytes_of(id.as_bytes()),
    };
    let update = retry(|| async {
        let mut updates = cluster.control().watch_job(request.clone()).await?.into_inner();
        updates.message().await
    });
    let update = update.await?.unwrap_or_default();
    let row = update
        .job
        .map(JobRow::try_from)
        .transpose()?
        .filter(|row| row.id == id);
    let row = row.ok_or_else(|| unavailable(format!("the controller did not report job {id}")))?;
    if row.is_over() {
        return Ok(result_view(describe_job(row)));
    }
    let phase = match (row.state.as_str(), update.phase.as_str()) {
        (job_state::QUEUED | job_state::OFFERED, _) => "waiting for the agent",
        (state, "") => state,
        (_, phase) => phase,
    };
    Ok(progress_view(
        phase,
        update.files_done,
        update.bytes_done,
        update.bytes_total,
    ))
}

/// Describes a restore job that has ended.
pub(super) fn describe_job(mut row: JobRow) -> Description {
    // This finding is a bare time for recovery plans. The result already reports where the replay ended.
    row.findings
        .retain(|finding| finding.code() != Code::RecoveryPoint);
    Description::of_job(&row)
}

fn progress_view(phase: &str, files: u64, bytes: u64, total: u64) -> Value {
    context! { state => "running", refresh => REFRESH_SECONDS, phase, files, bytes, total }
}

fn result_view(description: Description) -> Value {
    let result = match description.outcome.as_ref().map_err(|fault| fault.kind) {
        Ok(()) => "succeeded",
        Err(ErrorKind::Partial) => "partial",
        Err(ErrorKind::Interrupted) => "interrupted",
        Err(_) => "failed",
    };
    context! {
        state => "finished",
        result,
        has_no_files => description.has_no_files,
        summary => description.summary,
        statement => description.statement,
        messages => Serde(description.messages),
        failure => description.outcome.err().map(|fault: Fault| Failure::from(fault).view()),
    }
}
