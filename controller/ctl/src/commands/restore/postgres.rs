//! Starts the server on a restored PostgreSQL cluster.

use crate::rows::ClusterReportRow;
use holdfast_client::restore::LocalOutcome;
use holdfast_core::{ErrorKind, Fault, Result, fault::internal, message};
use holdfast_driver_postgres::restore::{
    self as postgres, Lsn, Note, PostgresError, Start, Started, Starting,
};
use holdfast_proto::v1;
use holdfast_restore::{RestoreError, shown};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Interval between progress messages while the server replays WAL.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between progress messages while replay does not advance. It is longer, because the server may be waiting
/// for an operator.
const STALLED_PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Formats a note about a restored cluster, with its advice.
pub(super) fn note_text(note: &Note) -> String {
    format!(
        "note: {}\n  next: {}",
        shown(note.text.as_bytes()),
        shown(note.next.as_bytes())
    )
}

/// Describes the trial start of a dry run, apart from its problems.
pub(super) fn trial_lines(outcome: &LocalOutcome) -> Vec<String> {
    let Some(trial) = &outcome.trial else {
        return Vec::new();
    };
    let mut lines: Vec<String> = trial
        .warnings
        .iter()
        .map(|text| format!("warning: {text}"))
        .collect();
    if !trial.log.is_empty() {
        lines.push(format!("the server's last log lines:\n{}", trial.log.trim_end()));
    }
    lines.push(
        "note: a dry run tries the server's start only without its data, and does not replay WAL".into(),
    );
    lines
}

/// If the restore is complete, starts the server and waits until it has recovered or `stop` is set.
pub(crate) async fn start(
    cluster: &mut ClusterReportRow,
    start: Start,
    launched: Option<Starting>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    if !cluster.complete {
        return Ok(());
    }
    cluster.server = Some(v1::StartedServer::from(start_and_wait(start, launched, stop).await?).into());
    Ok(())
}

/// Starts the server unless it is already `launched`, and waits until it has recovered or `stop` is set.
pub(crate) async fn start_and_wait(
    start: Start,
    launched: Option<Starting>,
    stop: Arc<AtomicBool>,
) -> Result<Started> {
    let dir = start.dir.clone();
    // The time and the LSN of the last progress message.
    let mut last_report = (Instant::now(), None);
    let starting = tokio::task::spawn_blocking(move || {
        let on_progress = |lsn: Lsn| {
            let interval = if last_report.1 == Some(lsn) {
                STALLED_PROGRESS_INTERVAL
            } else {
                PROGRESS_INTERVAL
            };
            if last_report.0.elapsed() >= interval {
                message!("the server has replayed WAL at least up to {lsn}");
                last_report = (Instant::now(), Some(lsn));
            }
            !stop.load(Ordering::Relaxed)
        };
        match launched {
            Some(starting) => starting.wait(on_progress),
            None => postgres::start(&start, on_progress),
        }
    });
    // The outer error is a failure of the blocking task; the inner one is a failure to start the server.
    let started = starting.await.map_err(|error| internal(error.to_string()))?;
    started.map_err(|error| match error {
        // Replace the usual hint for an interrupted restore: this restore is complete, and the server keeps running.
        RestoreError::Interrupted => Fault::new(
            ErrorKind::Interrupted,
            "stopped waiting; the server continues to run",
        )
        .with_hint(format!(
            "the restore need not be repeated; the server logs to {}/holdfast-start.log",
            dir.display()
        )),
        error => {
            // The user is on the server's host, and may therefore read its log.
            if let Some(PostgresError::NotRecovered { said, .. }) = error.downcast() {
                message!("the server's last log lines:\n{said}");
            }
            Fault::from(error)
        }
    })
}
