//! The jobs that undo an accident in live data.

mod files;
pub(crate) mod permission;
mod report;
pub(super) mod server;

use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    config::Config,
    job_context::{JobContext, Phase},
    sources,
};
use holdfast_job::undo::Undo;
use holdfast_proto::v1::{JobResult, UndoWork};
use std::path::PathBuf;

pub(crate) async fn run(context: &JobContext, source: &SourceRef, work: &UndoWork) -> Result<JobResult> {
    context.set_phase(Phase::Restore);
    let job = || server::Job::open(context, source, &work.bases);
    match sources::parse(&work.request)? {
        Undo::Files { deletion, commit } => files::run(context, source, &deletion, commit).await,
        _ if work.is_overdue => Err(fault::timeout(
            "nothing was changed, because the job waited too long for this agent; repeat the command",
        )),
        Undo::Search(search) => {
            let job = job().await?;
            Ok(job.result(report::of_events(&job.list(search).await?)))
        }
        Undo::Events { order, commit } => {
            let job = job().await?;
            Ok(job.result(report::of_undo(job.undo(*order, commit).await?)))
        }
    }
}

/// The directory that a job writes to.
pub(super) fn target_of(config: &Config, work: &UndoWork) -> Option<PathBuf> {
    match sources::parse(&work.request).ok()? {
        Undo::Files { deletion, .. } => Some(deletion.directory.into()),
        Undo::Search(_) | Undo::Events { .. } => Some(server::scratch_root(config)),
    }
}
