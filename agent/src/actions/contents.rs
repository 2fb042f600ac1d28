//! The preflight checks that compare a restore with the contents of its snapshot.

use crate::{
    error::Result,
    jobs::JobContext,
    restore_job::{self, explained},
};
use holdfast_proto::v1::RestoreSpec;
use holdfast_restore::{
    Layout, RestoreOptions, Snapshot, check_selection,
    restorer::{self, Restorer},
};
use std::{path::PathBuf, sync::Arc};

/// Fails if the snapshot lacks a path that the restore selects or strips.
pub(super) async fn paths(context: &JobContext, snapshot: &Snapshot, spec: &RestoreSpec) -> Result<()> {
    let prefix = spec
        .options
        .as_ref()
        .map(|options| options.strip_prefix.as_bytes());
    let options = RestoreOptions {
        paths: spec.paths.iter().map(|path| path.as_bytes().to_vec()).collect(),
        layout: match prefix {
            None | Some([]) => Layout::Paths,
            Some(prefix) => Layout::Below(prefix.to_vec()),
        },
        ..restore_job::options(context, &Arc::default(), true)
    };
    check_selection(snapshot, options).await.map_err(explained)
}

/// The warnings of a dry run against the target server. Its errors are warnings too, because an earlier step may start or
/// prepare that server.
pub(super) async fn dump(
    context: &JobContext,
    snapshot: &Snapshot,
    restorer: Box<dyn Restorer>,
) -> Vec<String> {
    let options = restore_job::options(context, &Arc::default(), true);
    match restorer::restore(restorer, snapshot, PathBuf::new(), options).await {
        Ok(report) => report.notes,
        Err(error) => vec![format!(
            "the dump could not be loaded into the server as it is now: {error}"
        )],
    }
}
