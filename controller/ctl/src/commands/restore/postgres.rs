//! A PostgreSQL backup becomes a data directory.

use super::Plan;
use crate::{
    cli::RestoreLayout,
    error::{Result, fault, lift},
    rows::ClusterReportRow,
};
use holdfast_core::{ErrorKind, message};
use holdfast_proto::v1;
use holdfast_restore::{
    RestoreError, RestoreOptions, RestoreReport, Snapshot,
    postgres::{self, Backup, Network, PostgresError, RecoveryMode, Request, Start, Until},
    shown,
};
use std::{
    ffi::OsString,
    path::Path,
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

/// The backup that is restored as a cluster; none where files are.
pub(super) async fn backup_in(
    snapshot: &Snapshot,
    paths: &[OsString],
    layout: RestoreLayout,
) -> Result<Option<Backup>> {
    if !paths.is_empty() || layout == RestoreLayout::Files {
        return Ok(None);
    }
    Backup::find(snapshot).await.map_err(|error| {
        // What helps with a broken line is not another form of the result.
        let is_of_backup = !matches!(error, RestoreError::Fetch(_));
        let fault = lift(error);
        if is_of_backup {
            fault.with_hint(
                "use --layout files to restore the backup's plain files, or choose another snapshot",
            )
        } else {
            fault
        }
    })
}

/// Restores it.
pub(super) async fn restore(
    snapshot: &Snapshot,
    backup: &Backup,
    plan: &Plan<'_>,
    target: &Path,
    options: RestoreOptions,
) -> Result<(RestoreReport, Option<ClusterReportRow>)> {
    let request = Request {
        dir: target.to_path_buf(),
        tablespaces: plan.files.tablespaces.clone(),
        in_place: plan.files.in_place,
        recover_to: plan.recover_to.clone(),
        guards_tablespaces: true,
        accept_loss: plan.accept_loss,
        checks_space: plan.checks_space,
        allowed: None,
    };
    let done = postgres::restore(snapshot, backup, request, options)
        .await
        .map_err(lift)?;
    tell_partial(snapshot, backup);
    for note in &done.notes {
        message!(
            "note: {}\n  next: {}",
            shown(note.text.as_bytes()),
            shown(note.next.as_bytes())
        );
    }
    let mut cluster = ClusterReportRow::from(done.told(backup));
    cluster.is_standby = done
        .way
        .is_some_and(|way| way.recovery.mode == RecoveryMode::Standby);
    Ok((done.report, Some(cluster)))
}

/// Warns of a snapshot that lacks files of its cluster.
pub(super) fn tell_partial(snapshot: &Snapshot, backup: &Backup) {
    let clear = &snapshot.root().clear;
    if backup.manifest.lacks_files(clear.partial) {
        message!(
            "warning: this snapshot is partial because some of the cluster's files could not be read during the \
             backup; see holdfastctl describe snapshots {}",
            clear.snapshot
        );
    }
}

/// Starts the server on what was restored, if that is whole, and follows it.
pub(super) async fn start(
    cluster: &mut ClusterReportRow,
    backup: &Backup,
    dir: &Path,
    options: Option<&str>,
    until: Until,
) -> Result<()> {
    if !cluster.complete {
        return Ok(());
    }
    let start = Start {
        dir: dir.to_path_buf(),
        major: backup.manifest.version,
        options: options.map(str::to_owned),
        until,
        network: Network::Shared,
        for_others: false,
    };
    let stop = Arc::new(AtomicBool::new(false));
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
