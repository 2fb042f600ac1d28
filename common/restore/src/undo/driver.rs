//! What a source kind implements to undo events in a running server, and what its caller supplies.

use crate::{Journal, RestoreOptions, Snapshot, StreamReader};
use async_trait::async_trait;
use holdfast_core::{ErrorKind, Fault, SourceRef, StreamPosition, shell};
use holdfast_job::undo::{Order, Report};
use std::path::{Path, PathBuf};

/// The undos of a source kind.
#[async_trait]
pub trait Undoer: Sync {
    /// Whether the events of the order belong to this kind.
    fn accepts(&self, order: &Order) -> bool;

    /// Prepares an undo on the operator's machine, without changing the server.
    async fn prepare(&self, request: Request<'_>, into: Destination) -> Result<Box<dyn Prepared>, Fault>;
}

/// An undo that can be run any number of times. Between runs, it holds no locks and runs no scratch server.
#[async_trait]
pub trait Prepared: Send + Sync {
    /// Compares the changes with the live data and, with `commit`, reverts them. Any conflicts are listed in the new file
    /// `conflicts`.
    async fn run(
        &self,
        history: &dyn History,
        commit: bool,
        conflicts: Option<&Path>,
    ) -> Result<Report, Fault>;
}

/// The inputs of an undo, other than its server.
pub struct Request<'r> {
    /// A selection that has passed [`Order::check`].
    pub order: Order,
    /// The backups of the events' source.
    pub history: &'r dyn History,
    /// The directory below which scratch servers and spooled changes are stored.
    pub temporary_dir: PathBuf,
    /// The options of restores into scratch servers, including the cancellation flag.
    pub options: RestoreOptions,
}

/// The server that `--into` names. The paths are absolute.
pub struct Destination {
    pub url: String,
    pub password_file: Option<PathBuf>,
    pub tls_ca_file: Option<PathBuf>,
}

impl Destination {
    /// The options with which advised commands reach the server, each after a space.
    pub fn options(&self) -> String {
        let mut options = format!(" --into {}", shell::word(&self.url));
        for (option, path) in [
            ("--password-file", &self.password_file),
            ("--tls-ca-file", &self.tls_ca_file),
        ] {
            if let Some(path) = path {
                options += &format!(" {option} {}", shell::word(&path.to_string_lossy()));
            }
        }
        options
    }
}

/// Opens the backups of one source. On the operator's machine, each call reads their current state.
#[async_trait]
pub trait History: Sync {
    /// The source.
    fn source(&self) -> &SourceRef;

    /// The snapshots of the surviving history, and their journal.
    async fn bases(&self) -> Result<(Box<dyn Backups + Send + '_>, Journal), Fault>;

    /// The snapshot from which a replay reaches `position`, and the streams of its journal.
    async fn base_before(&self, position: StreamPosition) -> Result<(Snapshot, StreamReader), Fault>;
}

/// The snapshots of a source from which a recovery can start, the preferred one first.
#[async_trait]
pub trait Backups: Sync {
    /// Opens the snapshot at this index; `None` after the last one.
    async fn open(&self, index: usize) -> Option<Result<Snapshot, Fault>>;

    /// Opens the next snapshot from `index` on that is neither damaged nor gone, and advances `index` past it.
    async fn next(&self, index: &mut usize) -> Result<Option<Snapshot>, Fault> {
        loop {
            *index += 1;
            match self.open(*index - 1).await {
                Some(Err(fault)) if matches!(fault.kind, ErrorKind::Corrupt | ErrorKind::NotFound) => {}
                other => return other.transpose(),
            }
        }
    }
}
