//! Starts the server on a restored PostgreSQL cluster.

use crate::{
    error::{Result, fault, lift},
    rows::ClusterReportRow,
};
use holdfast_core::{ErrorKind, message};
use holdfast_proto::v1;
use holdfast_restore::{
    RestoreError,
    postgres::PostgresError,
    postgres::{self, Note, Start},
    shown,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Between two lines about a server that replays.
const TELL_INTERVAL: Duration = Duration::from_secs(5);
/// The same while it does not move: it may wait for somebody.
const STILL_INTERVAL: Duration = Duration::from_secs(60);

/// A note about a restored cluster, with its advice.
pub(super) fn note_text(note: &Note) -> String {
    format!(
        "note: {}\n  next: {}",
        shown(note.text.as_bytes()),
        shown(note.next.as_bytes())
    )
}

/// Starts the server on what was restored, if that is whole, and follows it until it has recovered or `stop` is set.
pub(crate) async fn start(cluster: &mut ClusterReportRow, start: Start, stop: Arc<AtomicBool>) -> Result<()> {
    if !cluster.complete {
        return Ok(());
    }
    let dir = start.dir.clone();
    let stopping = Arc::clone(&stop);
    let mut told = (Instant::now(), None);
    let starting = tokio::task::spawn_blocking(move || {
        postgres::start(&start, |lsn| {
            let interval = if told.1 == Some(lsn) {
                STILL_INTERVAL
            } else {
                TELL_INTERVAL
            };
            if told.0.elapsed() >= interval {
                message!("the server has replayed WAL at least up to {lsn}");
                told = (Instant::now(), Some(lsn));
            }
            !stopping.load(Ordering::Relaxed)
        })
    });
    tokio::pin!(starting);
    let started = tokio::select! {
        started = &mut starting => started,
        _ = tokio::signal::ctrl_c() => {
            stop.store(true, Ordering::Relaxed);
            starting.await
        }
    };
    let started = started.map_err(|error| fault(ErrorKind::Internal, error.to_string()))?;
    let started = started.map_err(|error| match error {
        // Not the hint of a restore that was interrupted: this one is whole, and the server may go on.
        RestoreError::Interrupted => fault(
            ErrorKind::Interrupted,
            "stopped waiting; the server continues to run",
        )
        .with_hint(format!(
            "the restore is complete; the server logs to {}/holdfast-start.log",
            dir.display()
        )),
        error => {
            // Whoever typed this is on the server's host, and may read its log.
            if let RestoreError::Postgres(PostgresError::NotRecovered { said, .. }) = &error {
                message!("the server's last log lines:\n{said}");
            }
            lift(error)
        }
    });
    cluster.server = Some(v1::StartedServer::from(started?).into());
    Ok(())
}
