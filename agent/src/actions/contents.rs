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
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// Fails if the snapshot lacks a path that the restore selects or strips. Returns a warning if the target has paths
/// that the snapshot lacks.
pub(super) async fn paths(
    context: &JobContext,
    snapshot: &Snapshot,
    spec: &RestoreSpec,
) -> Result<Option<String>> {
    let prefix = spec
        .options
        .as_ref()
        .map(|options| options.strip_prefix.as_bytes());
    let options = RestoreOptions {
        paths: spec.paths.iter().map(|path| path.as_bytes().to_vec()).collect(),
        in_place: spec.in_place,
        allowed: Some(restore_job::allowed(context)),
        layout: match prefix {
            None | Some([]) => Layout::Paths,
            Some(prefix) => Layout::Below(prefix.to_vec()),
        },
        ..restore_job::options(context, &Arc::default(), true)
    };
    check_selection(snapshot, options.clone())
        .await
        .map_err(explained)?;
    let extra = restore_job::describe_extra_paths(snapshot, Path::new(&spec.target), &options).await;
    Ok(extra.map(|finding| format!("{}; {}", finding.why, finding.fix)))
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
