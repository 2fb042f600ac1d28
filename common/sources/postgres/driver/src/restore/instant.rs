//! Instant restores, which start a server before its relation files have been fetched.
//!
//! [`restore`] writes everything else, and leaves a sparse file for each large relation file. A background process then
//! mounts an overlay over the data directory ([`serve`]), which fetches their pages on demand and in
//! the background. Until all pages are durable, the control file has its real name only in the mount, so no server can
//! start without it.

mod control;
pub(super) mod deferred;
mod registry;
pub(super) mod served;
pub(super) mod state;

pub use control::{Phase, Status, finish, launch, resume, snapshot_of, status, stop, wait_until_fetched};
pub use registry::Record;
pub use served::serve;

use super::{Backup, PostgresReport, Request, Start, Until, apply};
use holdfast_restore_core::{
    RestoreError, RestoreOptions, Result, Snapshot, fuse, read::verify::CancelOnDrop,
};
use std::sync::Arc;

/// Which files a cluster restore leaves to be fetched later.
#[derive(Debug, Clone)]
pub(super) enum Deferral {
    /// None.
    Nothing,
    /// Large relation files, for this server. All of them will be fetched.
    Instant(Start),
    /// Large relation files, for a temporary server. They need space only for the pages that it writes.
    OnDemand,
}

/// Checks that this process can mount the directory of an instant restore.
///
/// # Errors
/// `Unsupported` if it cannot.
pub fn check_mount() -> Result<()> {
    fuse::probe(&std::env::temp_dir())
}

/// Like [`super::restore`], but defers the large relation files. If the report is `complete`, [`launch`] then mounts the
/// directory for `server`.
///
/// # Errors
/// As [`super::restore`] and [`check_mount`]. Content that the store lacks is refused before anything is written.
pub async fn restore(
    snapshot: &Snapshot,
    backup: &Backup,
    request: Request,
    options: RestoreOptions,
    server: Start,
) -> Result<PostgresReport> {
    if server.until == Until::Stopped {
        return Err(RestoreError::Invalid(
            "an instant restore leaves the server running, so it cannot be combined with the action `shutdown`",
        ));
    }
    let (snapshot, backup) = (snapshot.clone(), backup.clone());
    let guard = CancelOnDrop(Some(Arc::clone(&options.cancel)));
    let reader = snapshot.reader().clone();
    let restoring = reader.blocking(move |opener| {
        check_mount()?;
        apply::run_deferring(
            opener,
            &snapshot,
            &backup,
            &request,
            &options,
            &Deferral::Instant(server),
        )
    });
    let outcome = restoring.await;
    guard.disarm();
    outcome
}
