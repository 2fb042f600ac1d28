//! A restore that has been previewed and can be started.

use crate::commands::{
    logs::LogRestore,
    restore::{by_kind::KindRestore, description::Description},
};
use holdfast_client::restore::{Prepared, Work};
use holdfast_core::{Name, Result, fault::internal};
use holdfast_proto::v1;
use holdfast_restore::{plan::Plan, read::verify::CancelOnDrop};
use std::sync::{Arc, atomic::AtomicBool};

pub(super) enum Task {
    /// Files or a PostgreSQL cluster, with the changes to a local target that the preview showed.
    Files(Box<Prepared>, Option<Box<Plan>>),
    Kind(Box<KindRestore>),
    KindOnAgent(Name, v1::SourceRestoreSpec),
    Logs {
        restore: Arc<LogRestore>,
        dry_run: bool,
    },
}

impl Task {
    /// Whether the restore runs in this process.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Self::Files(prepared, _) => matches!(prepared.work, Work::Local(_)),
            Self::Kind(_) | Self::Logs { .. } => true,
            Self::KindOnAgent(..) => false,
        }
    }
}

/// Restores logs on a thread that may block. Dropping the future interrupts the restore.
pub(super) async fn restore_logs(
    restore: Arc<LogRestore>,
    dry_run: bool,
    cancel: Arc<AtomicBool>,
) -> Result<Description> {
    let _guard = CancelOnDrop(Some(Arc::clone(&cancel)));
    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || runtime.block_on(restore.run(dry_run, cancel)))
        .await
        .map_err(|error| internal(error.to_string()))?
}
