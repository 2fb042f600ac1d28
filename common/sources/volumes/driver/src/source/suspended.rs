//! Reads data while its applications are suspended, and resumes them in every case.

use super::{client::failure, pending::Pending};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::{
    cancel::CANCEL_POLL_INTERVAL,
    engine::Outcome,
    job_context::JobContext,
    sources::{hooks::refuse_snapshots, writer::SnapshotWriter},
};
use std::{pin::pin, sync::atomic::Ordering, time::Duration};

/// Waits until no other job has suspended containers, and resumes what an earlier backup has left suspended. A failure
/// of that is reported after the next attempt, by [`read`].
pub async fn lock(writer: &SnapshotWriter<'_>) -> Result<Pending> {
    let context = writer.context;
    refuse_snapshots(
        &context.config,
        &context.state,
        writer.source,
        "`quiesce` or commands in containers",
    )?;
    while !context.is_cancelled() {
        if let Some(mut pending) = Pending::try_lock(context.state.dir())? {
            pending.resume().await;
            return Ok(pending);
        }
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
    Err(fault::interrupted("the job was cancelled"))
}

/// Runs `suspend` and then `read`, for at most `limit` together, and resumes what `suspend` has recorded in the list
/// that it returns. Both can return warnings.
pub async fn read(
    context: &JobContext,
    limit: Duration,
    suspend: impl Future<Output = (Pending, Result<Vec<String>>)>,
    read: impl Future<Output = Result<(Outcome, Vec<String>)>>,
) -> Result<(Outcome, Vec<String>)> {
    let mut deadline = pin!(tokio::time::sleep(limit));
    let mut is_late = false;
    let mut cancel_for_limit = || {
        is_late = true;
        context.cancel.store(true, Ordering::Relaxed);
    };
    let mut suspending = pin!(suspend);
    let (mut pending, suspended) = tokio::select! {
        suspended = &mut suspending => suspended,
        () = &mut deadline => {
            cancel_for_limit();
            suspending.await
        }
    };
    let mut reading = pin!(async {
        let earlier = suspended?;
        let (outcome, warnings) = read.await?;
        Ok((outcome, [earlier, warnings].concat()))
    });
    // A read that hangs, on a disk or on the controllers, must not delay the resumption.
    let finished: Option<Result<(Outcome, Vec<String>)>> = tokio::select! {
        biased;
        result = &mut reading => Some(result),
        () = context.cancelled() => None,
        () = &mut deadline => {
            cancel_for_limit();
            None
        }
    };
    let failures = pending.resume().await;
    drop(pending);
    let result = match finished {
        Some(result) => result,
        // The last files may have been read after the resumption.
        None => reading
            .await
            .and(Err(fault::interrupted("the job was cancelled"))),
    };
    let result = result.map_err(|error| match is_late {
            true => failure(ErrorKind::Timeout, format!(
                "the backup was stopped after {} s to resume the containers; raise `backup_timeout` in agent.toml if they can wait longer",
                limit.as_secs_f64()
            )),
            false => error,
        });
    let (mut outcome, warnings) = result.map_err(|error| with_disruptions(error, &failures))?;
    outcome.disruptions.extend(failures);
    Ok((outcome, warnings))
}

/// Puts the effects on the applications before the error of a backup.
pub(super) fn with_disruptions(error: Fault, disruptions: &[String]) -> Fault {
    match disruptions {
        [] => error,
        _ => failure(
            error.kind,
            format!("{}; in addition, {error}", disruptions.join("; ")),
        ),
    }
}
