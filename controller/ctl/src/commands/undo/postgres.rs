//! Undoes a PostgreSQL incident from this machine, in the server that `--into` names.

use crate::{
    cli::UndoArgs,
    cluster::Cluster,
    error::{Result, invalid, io, lift},
};
use holdfast_client::events::Bases;
use holdfast_core::{SourceRef, StreamPosition, shell};
use holdfast_dump::{Server, ServerConfig};
pub(super) use holdfast_restore::undo::postgres::Prepared;
use holdfast_restore::{
    events::EventId,
    undo::{
        order::{Order, Report},
        postgres::{Setting, has_undo_record},
    },
};
use std::{path::PathBuf, sync::Arc, time::Duration};

/// The default for `TMPDIR`. `/tmp` is often in memory.
const TEMPORARY_DIR: &str = "/var/tmp";
/// How long the record of an undo may take to reach a logical stream, and the pause before each check.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn prepare(cluster: &Cluster, args: &UndoArgs, order: Order) -> Result<Prepared> {
    // An empty `--into`, for example from an unset shell variable, must not select the local server.
    let url = args.into.as_deref().filter(|url| !url.trim().is_empty());
    let url = url.ok_or_else(|| {
        invalid("a PostgreSQL event is undone in a running server")
            .with_hint("specify --into postgresql://USER@HOST:PORT/DATABASE")
    })?;
    let absolute = |path: &Option<PathBuf>| {
        let path = path.as_ref().map(std::path::absolute);
        path.transpose().map_err(io("resolve a path"))
    };
    let server = Server::new(&ServerConfig {
        connection: url.into(),
        password_file: absolute(&args.password_file)?,
        tls_ca_file: absolute(&args.tls_ca_file)?,
        ..ServerConfig::default()
    });
    let server = server.map_err(lift)?;

    let mut into = format!(" --into {}", shell::word(url));
    for (option, path) in [
        ("--password-file", &args.password_file),
        ("--tls-ca-file", &args.tls_ca_file),
    ] {
        into.extend(
            path.iter()
                .map(|path| format!(" {option} {}", shell::word(&path.to_string_lossy()))),
        );
    }

    let (bases, journal) = Bases::of(cluster, &args.source).await?;
    let temporary_dir = std::env::var_os("TMPDIR").map_or_else(|| TEMPORARY_DIR.into(), PathBuf::from);
    let setting = Setting {
        source: &args.source,
        backups: &bases,
        journal,
        server,
        into,
        temporary_dir,
        cancel: Arc::clone(&args.cancel),
    };
    Prepared::new(&setting, order).await
}

/// After an undo in a logical stream, waits until a repetition would recognise it. Adds a note if that is not certain.
pub(super) async fn await_record(cluster: &Cluster, source: &SourceRef, report: &mut Report) {
    let Some(EventId::Transaction(event)) = report.selected.as_ref().map(|extent| extent.first) else {
        return;
    };
    let outcome = &mut report.outcome;
    if !outcome.is_committed || (outcome.changed() == 0 && outcome.objects.is_empty()) {
        return;
    }
    let reason = match tokio::time::timeout(RECORD_TIMEOUT, poll_record(cluster, source, event)).await {
        Ok(Ok(())) => return,
        Ok(Err(fault)) => fault.message,
        Err(_) => format!("it was not found within {} seconds", RECORD_TIMEOUT.as_secs()),
    };
    outcome.notes.push(format!(
        "the record of this undo may not be stored yet ({reason}); do not repeat the command until `holdfastctl events {source}` \
         shows the event as undone"
    ));
}

async fn poll_record(cluster: &Cluster, source: &SourceRef, event: StreamPosition) -> Result<()> {
    loop {
        tokio::time::sleep(RECORD_POLL_INTERVAL).await;
        let (_, journal) = Bases::of(cluster, source).await?;
        if has_undo_record(&journal.streams(), event).await.map_err(lift)? {
            return Ok(());
        }
    }
}
