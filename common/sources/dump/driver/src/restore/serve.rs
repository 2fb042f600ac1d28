//! Loads a dump into a scratch server that keeps running, so that a drill can use it.

use super::{Dump, DumpRestorer, databases};
use holdfast_core::Code;
use holdfast_driver_postgres::restore::{self as postgres, ScratchServer};
use holdfast_dump::{Content, DumpError};
use holdfast_engine::driver::Loader;
use holdfast_restore::{
    RestoreOptions, Result, Snapshot,
    replay::StreamReplay,
    restorer::{self, Report},
};
use std::path::PathBuf;

/// The superuser of a server that a dump is loaded into.
pub const SCRATCH_SUPERUSER: &str = postgres::SCRATCH_SUPERUSER;

/// Starts an isolated server in `dir`, with its socket in `s/`, and restores the dump into it as into any other server.
/// If this succeeds, the caller must stop the server.
///
/// # Errors
/// `Unsupported` if this host lacks the server programs or an extension, or if the dump has no definitions. Otherwise
/// those of a restore.
pub async fn serve(
    restorer: DumpRestorer,
    snapshot: &Snapshot,
    dir: PathBuf,
    options: RestoreOptions,
) -> Result<Report> {
    restorer::run(snapshot, dir, options, loader(restorer, None)).await
}

/// Returns the blocking part of [`serve`], which can also replay the stream.
pub(crate) fn loader(mut restorer: DumpRestorer, replay: Option<StreamReplay>) -> Loader {
    Box::new(move |job| {
        let dump = Dump::read_with_replay(&restorer, job, replay.as_ref())?;
        let manifest = &dump.manifest;
        if manifest.content == Content::Data {
            return Err(DumpError::unsupported("the dump contains rows only").into());
        }
        let rename = restorer.options.rename.clone();
        let named: Vec<_> = (manifest.databases.iter())
            .map(|database| (database, rename.as_deref().unwrap_or(&database.name)))
            .collect();
        let scratch = ScratchServer::init(job, manifest.major, &named)?;
        restorer.into = Some(scratch.server(SCRATCH_SUPERUSER, true));
        // A new server has none of the dump's roles, and already has the database `postgres`.
        (restorer.options.globals, restorer.options.replace) = (true, true);
        let mut report = databases::restore(&restorer, job, &dump)?;
        report
            .coded_notes
            .retain(|(code, _)| *code != Code::DatabaseRenamed);
        dump.describe_replay(&mut report);
        scratch.detach();
        Ok(report)
    })
}
