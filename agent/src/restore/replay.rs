//! Restores that replay a source's stream after its snapshot.

use crate::kinds;
use holdfast_core::{Code, ErrorKind, Result};
use holdfast_engine::{
    driver::RestoreRequest,
    job_context::JobContext,
    restore_job::{self, OpenSnapshot},
    sources::findings,
};
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::{
    Snapshot,
    replay::RECOVERED_UNTIL,
    restorer::{Report, Restorer},
};
use serde_json::Value;
use std::{sync::atomic::Ordering, time::Duration};

/// How often, and how many times, a test restore checks whether the stream has reached its snapshot.
const STREAM_POLLS: (Duration, u32) = (Duration::from_secs(2), 30);

/// Returns the restorer for a test restore, which includes the stream if the snapshot's source was continuous.
pub(crate) async fn testing_restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
) -> Result<Option<Box<dyn Restorer>>> {
    let snapshot = &opened.snapshot;
    let driver = match kinds::driver_of(snapshot) {
        Some(driver) if has_stream(snapshot) && driver.may_replay(snapshot).await? => driver,
        _ => return replaying_restorer(context, opened, None, "{}", None).await,
    };
    let predecessor = match driver.predecessor(snapshot).await? {
        Some(id) => match restore_job::open(context, id).await {
            // The restorer reports that it had nothing to compare.
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => None,
            earlier => Some(earlier?.snapshot),
        },
        None => None,
    };
    if predecessor.is_some() {
        await_stream(context, opened).await?;
    }
    let options = r#"{"replay": {"if_possible": true}}"#;
    replaying_restorer(context, opened, None, options, predecessor).await
}

/// Waits for a limited time until the journal reaches the end of the backup, which it does with a delay.
async fn await_stream(context: &JobContext, opened: &OpenSnapshot) -> Result<()> {
    let root = &opened.snapshot.root().clear;
    for _ in 0..STREAM_POLLS.1 {
        let streams =
            restore_job::journal::journal(&root.source, opened, &context.state.keys_for(&root.source))
                .await?
                .streams();
        let is_reached = streams
            .spans()
            .iter()
            .any(|span| span.last_time >= root.finished_at);
        if is_reached || context.cancel.load(Ordering::Relaxed) {
            break;
        }
        tokio::time::sleep(STREAM_POLLS.0).await;
    }
    Ok(())
}

/// Whether the JSON options of a restore request a replay.
pub(crate) fn is_requested(options: &str) -> bool {
    serde_json::from_str::<Value>(options).is_ok_and(|json| !json["replay"].is_null())
}

/// Whether a stream can be replayed after the snapshots of this kind.
pub(crate) fn has_stream(snapshot: &Snapshot) -> bool {
    kinds::targets_of(snapshot).is_some_and(|targets| targets.replays_stream)
}

/// Returns the restorer for a snapshot's recorded kind, or `None` if it is restored as plain files. Opens the source's
/// journal if the options replay it.
pub(crate) async fn replaying_restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    server: Option<&str>,
    options: &str,
    predecessor: Option<Snapshot>,
) -> Result<Option<Box<dyn Restorer>>> {
    let (snapshot, root) = (&opened.snapshot, opened.snapshot.root());
    let Some(kind) = root.sealed.source_kind() else {
        return Ok(None);
    };
    let driver = kinds::driver(kind.as_str())?;
    let mut streams = None;
    if is_requested(options) && has_stream(snapshot) {
        let journal = restore_job::journal::journal(
            &root.clear.source,
            opened,
            &context.state.keys_for(&root.clear.source),
        )
        .await?;
        streams = Some(journal.streams());
    }
    driver.restorer(RestoreRequest {
        context,
        snapshot,
        server,
        options,
        streams,
        predecessor,
    })
}

/// Returns the finding that reports to a recovery plan the time up to which the stream was replayed.
pub(crate) fn recovery_point(report: &Report) -> Option<CheckFinding> {
    let time = report.counts.get(RECOVERED_UNTIL)?;
    findings(Code::RecoveryPoint, vec![holdfast_core::exact_time(*time)]).next()
}
