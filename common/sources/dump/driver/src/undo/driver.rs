//! Implements the undo traits, for physical backups and for dumps.

use super::{operation, setting::Setting};
use crate::Driver;
use async_trait::async_trait;
use holdfast_core::{Result, StreamPosition, fault::invalid};
use holdfast_dump::{
    Server, ServerConfig,
    changes::{Decoder, Entry, Item, note::Note},
};
use holdfast_job::{
    event::EventId,
    undo::{Order, Report},
};
use holdfast_restore::{
    Journal, StreamReader,
    undo::driver::{Destination, History, Prepared, Request, Undoer},
};
use std::{path::Path, time::Duration};

/// How long the record of an undo may take to reach a logical stream, and the pause before each check.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[async_trait]
impl Undoer for Driver {
    fn accepts(&self, order: &Order) -> bool {
        order.is_in_wal() || matches!(order.events[..], [EventId::Transaction(_), ..])
    }

    async fn prepare(&self, request: Request<'_>, into: Destination) -> Result<Box<dyn Prepared>> {
        // An empty `--into`, for example from an unset shell variable, must not select the local server.
        if into.url.trim().is_empty() {
            return Err(invalid("a PostgreSQL event is undone in a running server")
                .with_hint("specify --into postgresql://USER@HOST:PORT/DATABASE"));
        }
        let options = into.options();
        let server = Server::new(&ServerConfig {
            connection: into.url,
            password_file: into.password_file,
            tls_ca_file: into.tls_ca_file,
            ..ServerConfig::default()
        });
        prepare(request, server?, options).await
    }
}

/// `into` is as in [`Setting`].
pub(super) async fn prepare(request: Request<'_>, server: Server, into: String) -> Result<Box<dyn Prepared>> {
    let (bases, journal) = request.history.bases().await?;
    let setting = Setting {
        source: request.history.source(),
        backups: &*bases,
        journal,
        server,
        into,
        temporary_dir: request.temporary_dir,
        cancel: request.options.cancel,
    };
    Ok(Box::new(PostgresUndo {
        operation: operation::Prepared::new(&setting, request.order).await?,
        is_on_agent: setting.into.is_empty(),
        journal: setting.journal.clone(),
    }))
}

struct PostgresUndo {
    operation: operation::Prepared,
    /// An agent reads the journal only once, so it cannot wait for the record of the undo.
    is_on_agent: bool,
    /// The journal as of before the undo.
    journal: Journal,
}

#[async_trait]
impl Prepared for PostgresUndo {
    async fn run(&self, history: &dyn History, commit: bool, conflicts: Option<&Path>) -> Result<Report> {
        let mut report = self.operation.run(commit, conflicts).await?;
        if !self.is_on_agent {
            await_record(history, &self.journal, &mut report).await;
        }
        Ok(report)
    }
}

/// After an undo in a logical stream, waits until a repetition would recognise it. Adds a note if that is not certain.
async fn await_record(history: &dyn History, earlier: &Journal, report: &mut Report) {
    let Some(EventId::Transaction(event)) = report.selected.as_ref().map(|extent| extent.first) else {
        return;
    };
    let outcome = &mut report.outcome;
    if !outcome.is_committed || (outcome.changed() == 0 && outcome.objects.is_empty()) {
        return;
    }
    let reason = match tokio::time::timeout(RECORD_TIMEOUT, poll_record(history, earlier, event)).await {
        Ok(Ok(())) => return,
        Ok(Err(fault)) => fault.message,
        Err(_) => format!("it was not found within {} seconds", RECORD_TIMEOUT.as_secs()),
    };
    let source = history.source();
    outcome.notes.push(format!(
        "the record of this undo may not be stored yet ({reason}); do not repeat the command until `holdfastctl events {source}` \
         shows the event as undone"
    ));
}

async fn poll_record(history: &dyn History, earlier: &Journal, event: StreamPosition) -> Result<()> {
    let known = count_undos(&earlier.streams(), event).await?;
    loop {
        tokio::time::sleep(RECORD_POLL_INTERVAL).await;
        let (_, journal) = history.bases().await?;
        if count_undos(&journal.streams(), event).await? > known {
            return Ok(());
        }
    }
}

/// The number of undos after an event, in its stream and the later ones.
async fn count_undos(streams: &StreamReader, event: StreamPosition) -> holdfast_restore::Result<usize> {
    let mut starts = vec![event];
    for span in streams.spans() {
        if span.stream > event.stream && span.start == 0 {
            starts.push(StreamPosition {
                stream: span.stream,
                offset: 0,
            });
        }
    }
    let mut count = 0;
    let mut is_undo = false;
    for start in starts {
        let mut records = streams.read(start);
        let mut decoder = Decoder::new();
        while let Some(batch) = records.next().await? {
            for record in batch.records() {
                decoder.feed_items(record.offset, record.bytes, |_, item| {
                    match item {
                        Item::Entry(Entry::Begin { .. }) => is_undo = false,
                        Item::Note(Note::Undone(_)) => is_undo = true,
                        Item::Entry(Entry::Commit { .. }) => count += usize::from(is_undo),
                        _ => {}
                    }
                    Ok(())
                })?;
            }
        }
    }
    Ok(count)
}
