//! Restores that replay a source's stream after its snapshot.

use crate::{
    restore::job::{self, OpenSnapshot},
    sources::restorer,
};
use holdfast_core::{ErrorKind, HasKind as _, Name};
use holdfast_driver_redis::source as redis;
use holdfast_engine::{
    error::{self, Result},
    job_context::JobContext,
    sources::{findings, parse},
};
use holdfast_policy::RecoveryPoint;
use holdfast_proto::v1::CheckFinding;
use holdfast_restore_core::{
    Snapshot,
    restorer::{Report, Restorer},
};

/// Returns the restore options, as JSON, with which a test restore replays everything that is stored after a snapshot.
pub(crate) async fn replay_options(snapshot: &Snapshot) -> Result<&'static str> {
    let position = holdfast_driver_redis::restore::position_of(snapshot).await;
    Ok(match position {
        Ok(Some(_)) => r#"{"replay": {"if_possible": true}}"#,
        Err(error) if error.kind() != ErrorKind::Corrupt => return Err(error::error_with_hint(error)),
        // There is no stream position, or the manifest is corrupt, which the restorer reports later.
        _ => "{}",
    })
}

/// Like [`restorer`], and also opens the source's journal if the options replay it.
pub(crate) async fn replaying_restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    server: Option<&str>,
    options: &str,
) -> Result<Option<Box<dyn Restorer>>> {
    let root = opened.snapshot.root();
    if root.sealed.source_kind().map(Name::as_str) != Some(holdfast_redis::KIND) {
        return restorer(context, &opened.snapshot, server, options);
    }
    let mut restorer = redis::restorer(&context.config, server, parse(options)?)?;
    if restorer.options.replay.is_some() {
        let journal = job::journal::journal(&root.clear.source, opened, &context.state.keys).await?;
        restorer.streams = Some(journal.streams());
    }
    Ok(Some(Box::new(restorer)))
}

/// Returns the finding that reports to a recovery plan the time up to which the stream was replayed.
pub(crate) fn recovery_point(report: &Report) -> Option<CheckFinding> {
    let time = report
        .counts
        .get(holdfast_driver_redis::restore::RECOVERED_UNTIL)?;
    findings(
        RecoveryPoint::FINDING,
        vec![holdfast_restore_core::exact_time(*time)],
    )
    .next()
}
