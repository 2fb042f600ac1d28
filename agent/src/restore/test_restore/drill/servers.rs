//! Starts the servers that a drill needs for restored data directories and dumps. Like a restored PostgreSQL cluster,
//! each has its socket in the scratch subdirectory `s/`.
//!
//! If this host cannot run such a server, the drill does not fail. A real recovery may target another host, and `plan
//! check` examines that host.

use crate::{
    kinds,
    restore::{
        replay,
        test_restore::{check_memory, files::TARGET_DIR},
    },
};
use holdfast_core::{ErrorKind, HasKind as _, Result, fault};
use holdfast_engine::{
    driver::Loader,
    job_context::JobContext,
    restore_job::{self, OpenSnapshot},
    test_restore::scratch::{PRIVATE_DIR, SOCKET_DIR, Scratch},
};
use holdfast_job::stored::NOT_TESTED;
use holdfast_proto::v1::DrillRestoreWork;
use holdfast_restore::{
    Progress, Snapshot,
    replay::{ReplayOptions, StreamReplay},
    restorer::{self, Report, Restorer},
};
use serde_json::json;
use std::{path::Path, sync::Arc};

/// Returns whether the drill can start a server on the restored directory; otherwise the reason is added to `notes`.
pub(super) fn prepare_start(
    snapshot: &Snapshot,
    scratch: &Scratch,
    product: &str,
    programs: Result<()>,
    notes: &mut Vec<String>,
) -> Result<bool> {
    let start = match programs.and_then(|()| check_memory(snapshot)) {
        Ok(()) => true,
        Err(error) if matches!(error.kind, ErrorKind::Unsupported | ErrorKind::NoSpace) => {
            notes.push(format!(
                "{product} was not started, so loading was {NOT_TESTED}: {error}"
            ));
            false
        }
        Err(error) => return Err(error),
    };
    if start {
        std::os::unix::fs::symlink(
            Path::new(PRIVATE_DIR).join(TARGET_DIR),
            scratch.fd_path().join(SOCKET_DIR),
        )
        .map_err(fault::io_at("create a link in", scratch.path()))?;
    }
    Ok(start)
}

/// Builds the restorer for the scratch directory, or returns `None` if the snapshot is restored as plain files.
pub(super) async fn restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    work: &DrillRestoreWork,
    start: bool,
) -> Result<Option<Box<dyn Restorer>>> {
    if kinds::targets_of(&opened.snapshot).is_none_or(|targets| targets.is_plain_files()) {
        return Ok(None);
    }
    let mut options = json!({});
    if start {
        options["start"] = true.into();
    }
    if work.accept_suspect {
        options["accept_suspect"] = true.into();
    }
    if let Some(replay) = replay_options(&opened.snapshot, work)? {
        options["replay"] = json!(replay);
    }
    replay::replaying_restorer(context, opened, None, &options.to_string(), None).await
}

/// How far the drill replays the source's stream; `None` if it restores only the snapshot.
fn replay_options(snapshot: &Snapshot, work: &DrillRestoreWork) -> Result<Option<ReplayOptions>> {
    let Some(spec) = work.recovery.as_ref().filter(|_| replay::has_stream(snapshot)) else {
        return Ok(None);
    };
    let mut options = ReplayOptions {
        if_possible: true,
        ..ReplayOptions::default()
    };
    if spec.target == "time" {
        let invalid = |error| fault::invalid(format!("invalid target time {:?}: {error}", spec.value));
        let until = spec.value.parse::<jiff::Timestamp>().map_err(invalid)?;
        // The snapshot was selected by the controller's clock, but its finish time comes from the source host's clock.
        // If the clocks differ, the target may precede the snapshot, so use the later of the two times.
        let finished_at = snapshot.root().clear.finished_at;
        options.until = Some(until.as_millisecond().unsigned_abs().max(finished_at));
        // The stream of an older backup may have expired. The report shows the state that was reached.
        options.accept_loss = true;
    }
    Ok(Some(options))
}

/// Opens the stream that the drill replays after loading a dump, if any.
pub(super) async fn stream_replay(
    context: &JobContext,
    opened: &OpenSnapshot,
    work: &DrillRestoreWork,
) -> Result<Option<StreamReplay>> {
    let Some(options) = replay_options(&opened.snapshot, work)? else {
        return Ok(None);
    };
    let source = &opened.snapshot.root().clear.source;
    let journal = restore_job::journal::journal(source, opened, &context.state.keys_for(source)).await?;
    let streams = journal.streams();
    Ok(Some(StreamReplay { options, streams }))
}

/// Loads a dump into a new server, which keeps running, and returns the report. If the host cannot load it, adds the
/// reason to `notes` and returns `None`.
pub(super) async fn load_dump(
    context: &JobContext,
    snapshot: &Snapshot,
    loader: Loader,
    scratch: &Scratch,
    notes: &mut Vec<String>,
) -> Result<Option<Report>> {
    let progress = Arc::new(Progress::default());
    let options = restore_job::options(context, &progress, false);
    let loaded = tokio::select! {
        loaded = restorer::run(snapshot, scratch.fd_path(), options, loader) => loaded,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    let mut report = match loaded {
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            notes.push(format!("loading the dump was {NOT_TESTED}: {error}"));
            return Ok(None);
        }
        loaded => loaded?,
    };
    notes.append(&mut report.notes);
    Ok(Some(report))
}
