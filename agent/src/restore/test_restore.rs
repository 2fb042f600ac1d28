//! Test restores. A PostgreSQL cluster is restored into a scratch directory, started, checked and then removed. File
//! snapshots are restored there and compared (`files`).
//!
//! The server is isolated as far as the host allows. It listens on no address, and runs in its own network namespace
//! with settings that the agent writes. It archives nothing, runs no subscriptions and loads no library automatically.
//! `scratch` ensures that the data is removed even if this process crashes.

mod by_kind;
mod databases;
pub(crate) mod drill;
mod files;

use crate::{kinds, restore::replay};
use drill::directory;
use holdfast_core::{ErrorKind, Result, SourceRef, fault};
use holdfast_driver_postgres::{
    jobs::{recovery_target, test_restore::Trial},
    restore::Backup,
};
use holdfast_engine::{
    blocking::blocking,
    job_context::{JobContext, Phase},
    resources::pressure::Gate,
    restore_job,
    test_restore::{
        cancelled_error, headroom,
        scratch::{self, Scratch},
    },
};
use holdfast_postgres::TargetAction;
use holdfast_proto::v1::{JobResult, TestRestoreWork};
use holdfast_restore::Snapshot;
use std::{sync::Arc, time::Duration};

/// The time that another job may take between creating its scratch directory and locking it.
const NEW_DIRECTORY_GRACE: Duration = Duration::from_secs(10);

/// Runs a test restore. An agent runs one at a time. An automatic test that would exhaust the host's resources is
/// reported as cancelled.
pub async fn run(context: &JobContext, source: &SourceRef, work: &TestRestoreWork) -> Result<JobResult> {
    match run_test(context, source, work).await {
        Err(error) if work.is_automatic && error.kind == ErrorKind::NoSpace => Ok(JobResult {
            state: "cancelled".into(),
            ..holdfast_engine::job_context::failed(&error)
        }),
        result => result,
    }
}

async fn run_test(context: &JobContext, source: &SourceRef, work: &TestRestoreWork) -> Result<JobResult> {
    let TestRestoreWork {
        snapshot,
        recovery,
        is_automatic,
    } = work;
    let Some(scratch_root) = context.config.scratch.clone() else {
        return Err(fault::denied(
            "this agent has no directory for test restores; add this line to agent.toml, before its first section, and reload \
             the agent:\nscratch = \"/var/lib/holdfast-scratch\"",
        ));
    };
    context.set_phase(Phase::Restore);
    // The recovery target is inclusive (`true`): changes made exactly at the target are replayed.
    let recovery = recovery
        .as_ref()
        .map(|spec| recovery_target::recovery(spec, TargetAction::Promote, true))
        .transpose()?;
    let id = restore_job::snapshot_id(snapshot)?;
    let _scratch_lock = tokio::select! {
        turn = context.scratch_turn.lock() => turn,
        () = context.cancelled() => return Err(cancelled_error()),
    };
    let gate = is_automatic.then(|| Arc::new(Gate::new(&context.config)));
    let opened = restore_job::open_gated(context, id, None, gate.clone()).await?;
    opened.check_source(source)?;
    if *is_automatic {
        check_memory(&opened.snapshot)?;
    }
    let backup = Backup::find(&opened.snapshot).await?;
    let restorer = replay::testing_restorer(context, &opened).await?;
    let mut scratch = blocking({
        let (scratch_root, job) = (scratch_root.clone(), context.job);
        move || {
            // A restore process that was killed has left its directory, and perhaps its server.
            if let Err(error) = scratch::clear(&scratch_root, NEW_DIRECTORY_GRACE) {
                tracing::warn!(%error, "cannot search for leftover test restores");
            }
            Scratch::make(&scratch_root, job)
        }
    })
    .await?;
    scratch.gate = gate;
    // Source kinds with their own restorer use it. Any other snapshot holds a PostgreSQL cluster or plain files.
    let test = async {
        match (restorer, &backup) {
            (Some(restorer), _) => by_kind::run(context, restorer, &opened.snapshot, &scratch).await,
            (None, Some(backup)) => {
                let trial = Trial {
                    context,
                    source,
                    opened: &opened,
                    backup,
                    scratch: &scratch,
                    is_drill: false,
                };
                trial.run(recovery).await
            }
            (None, None) => files::run(context, &opened.snapshot, &scratch).await,
        }
    };
    let outcome = headroom::supervise(&scratch, &context.cancel, test).await;
    context.set_phase(Phase::Clean);
    tracing::debug!(target: "holdfast::phase", phase = "test-clean");
    let removed = blocking(move || scratch.remove()).await;
    let cleanup_note = removed.err().map(|error| {
        tracing::error!(%error, "cannot remove a test restore directory; will retry at the next start");
        format!("its scratch directory could not be removed; the agent retries at its next start: {error}")
    });
    let mut result = outcome?;
    if let (Some(cleanup_note), Some(report)) = (cleanup_note, &mut result.test) {
        report.notes.push(cleanup_note);
    }
    Ok(JobResult {
        snapshot: snapshot.clone(),
        ..result
    })
}

/// Removes the test restores and drills that earlier processes left behind. Blocks.
pub fn clear(root: &std::path::Path) -> Result<()> {
    directory::clear(root);
    scratch::clear(root, Duration::ZERO)
}

/// Fails with `NoSpace` if loading the snapshot could exhaust the host's memory.
fn check_memory(snapshot: &Snapshot) -> Result<()> {
    let factor = kinds::driver_of(snapshot).map_or(0, |driver| driver.memory_factor());
    headroom::check_memory(headroom::restored_bytes(snapshot, 0).saturating_mul(factor))
}
