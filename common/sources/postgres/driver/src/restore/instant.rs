//! Instant restores, which start a server before its relation files have been fetched.
//!
//! [`restore`] writes everything else, and leaves a sparse file for each large relation file. A background process then
//! mounts an overlay over the data directory ([`serve`]), which fetches their pages on demand and in
//! the background. Until all pages are durable, the control file has its real name only in the mount, so no server can
//! start without it.
//!
//! [`restore_and_replay`] can also launch the server before it has fetched the WAL.

mod control;
pub(super) mod deferred;
mod diagnosis;
mod gate;
mod guard;
pub(super) mod promotion;
mod registry;
pub(super) mod served;
pub(super) mod state;

pub use control::{Phase, Status, finish, launch, resume, snapshot_of, status, stop, wait_until_fetched};
pub use guard::guard;
pub use registry::Record;
pub use served::serve;

use super::{
    Backup, PostgresReport, Request, Start, Starting, Until,
    apply::{self, EarlyStart},
};
use holdfast_restore::{RestoreError, RestoreOptions, Result, Snapshot, fuse, read::verify::CancelOnDrop};
use std::{process::Command, sync::Arc};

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
    let (report, _) = restore_and_replay(snapshot, backup, request, options, server, None).await?;
    Ok(report)
}

/// Like [`restore`]. Given `serve`, which is the command for [`launch`], it may mount the directory and let the server
/// replay WAL while the rest is fetched. It then returns that server, for which the caller waits instead of starting one.
///
/// # Errors
/// As [`restore`]. If WAL cannot be fetched, the server is stopped and the directory is emptied.
pub async fn restore_and_replay(
    snapshot: &Snapshot,
    backup: &Backup,
    request: Request,
    options: RestoreOptions,
    server: Start,
    serve: Option<Command>,
) -> Result<(PostgresReport, Option<Starting>)> {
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
        let mut early = serve.map(|serve| EarlyStart::new(server.clone(), serve));
        let deferral = Deferral::Instant(server);
        let mut run = |early: Option<&mut EarlyStart>| {
            apply::run_deferring(opener, &snapshot, &backup, &request, &options, &deferral, early)
        };
        let report = run(early.as_mut())?;
        if early.as_ref().is_some_and(|early| early.is_discarded) {
            return Ok((run(None)?, None));
        }
        Ok((report, early.and_then(|early| early.starting)))
    });
    let outcome = restoring.await;
    guard.disarm();
    outcome
}
