//! Takes the copies that a stream needs after a change of the schema, and passes their bytes to the receiver.

use super::export::Export;
use crate::restore::bin_dirs;
use holdfast_core::{Result, fault};
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::{
    Client, DumpError, Server, Settings,
    backup::Plan,
    changes::{
        Cut,
        note::{CopyOrder, Part},
        schema::Schema,
        tracker::RECORD_LEN,
    },
};
use std::{
    io::{BufRead as _, BufReader, Read},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::{runtime::Handle, sync::mpsc};

/// The number of blocks that may wait for the receiver.
const QUEUE_LEN: usize = 4;
/// The length of a block, which fits into one record with its framing.
const BLOCK_LEN: usize = RECORD_LEN - 64;

/// The output of a copy, with its ID.
pub(super) enum Output {
    Block(u64, Part, Vec<u8>),
    End(u64, Result<Cut>),
}

/// Runs the copies of one connection. Dropping it stops them.
pub(super) struct Copier {
    task: Task,
    pub outputs: mpsc::Receiver<Output>,
}

#[derive(Clone)]
struct Task {
    runtime: Handle,
    server: Server,
    /// Identifies the server that is streamed.
    identity: i64,
    settings: Settings,
    cancel: Arc<AtomicBool>,
    outputs: mpsc::Sender<Output>,
}

impl Copier {
    pub fn new(server: &Server, identity: i64, settings: &Settings) -> Self {
        let (sender, outputs) = mpsc::channel(QUEUE_LEN);
        let task = Task {
            runtime: Handle::current(),
            server: server.clone(),
            identity,
            settings: settings.clone(),
            cancel: Arc::default(),
            outputs: sender,
        };
        Self { task, outputs }
    }

    /// Starts a copy. It fails unless its part of the database still has the definitions of `schema`.
    pub fn start(&self, order: CopyOrder, schema: &Arc<Schema>) {
        let (task, schema) = (self.task.clone(), Arc::clone(schema));
        tokio::task::spawn_blocking(move || {
            let result = task.copy(&order, &schema);
            // The receiver is gone if the connection has ended.
            let _ = task.outputs.blocking_send(Output::End(order.id, result));
        });
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        self.task.cancel.store(true, Relaxed);
    }
}

impl Task {
    fn copy(&self, order: &CopyOrder, schema: &Schema) -> Result<Cut> {
        let database = self.settings.databases.first().map_or("", String::as_str);
        let export = self.runtime.block_on(async {
            Export::begin(LogicalConnection::connect(&self.server, database, false).await?).await
        })?;
        let snapshot = export.snapshot.clone();
        let is_current = |fingerprint: &str| {
            order
                .fingerprint
                .as_ref()
                .is_none_or(|wanted| wanted == fingerprint)
        };
        let changed = || {
            DumpError::unavailable("the schema changed again, or a table was truncated, as the copy began")
        };
        if snapshot.server != self.identity {
            return Err(fault::unavailable(
                "the address leads to another server than the stream's",
            ));
        } else if !is_current(&snapshot.fingerprint) {
            return Err(changed().into());
        }
        let mut export = Some(export);
        let store = |part: Part, input: &mut dyn Read| {
            let mut input = BufReader::new(input);
            // Without any output, `pg_dump` has failed, and its error is the better one.
            if !input.fill_buf()?.is_empty()
                && let Some(export) = export.take()
            {
                let locked = self.runtime.block_on(export.release(&self.settings));
                let locked = locked.map_err(|error| DumpError::unavailable(error.to_string()))?;
                let has_new_file = schema
                    .oids(&order.tables)
                    .iter()
                    .any(|oid| locked.new_files.contains(oid));
                if has_new_file
                    || !is_current(&locked.schema.fingerprint)
                    || !schema.keeps_tables(&locked.schema, &order.tables)
                {
                    return Err(changed());
                }
            }
            self.send(order.id, part, &mut input)
        };
        let client = Client::connect(&self.server, &bin_dirs(), Arc::clone(&self.cancel))?;
        let plan = Plan::new(client, &self.settings)?.at_snapshot(&snapshot.name);
        match order.fingerprint {
            Some(_) => plan.copy_definitions(&schema.ordinary_tables(), store)?,
            None => plan.copy_rows(&order.tables, store)?,
        }
        Ok(snapshot.cut)
    }

    fn send(&self, id: u64, part: Part, input: &mut dyn Read) -> holdfast_dump::Result<()> {
        loop {
            let mut block = Vec::with_capacity(BLOCK_LEN);
            if input.take(BLOCK_LEN as u64).read_to_end(&mut block)? == 0 {
                return Ok(());
            }
            (self.outputs.blocking_send(Output::Block(id, part, block)))
                .map_err(|_| DumpError::cancelled())?;
        }
    }
}
