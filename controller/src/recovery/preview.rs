//! Answers `PlanRestore` by resolving the step with which a recovery plan would restore the source.

use super::{
    prediction,
    restore::{self, Goal},
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{JobWork, RestoreStep},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    selection::complete_until,
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_policy::IfSuspect;
use holdfast_proto::v1;

pub(crate) fn plan_restore(
    view: &CatalogView,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    source: &SourceRef,
    request: &v1::PlanRestoreRequest,
    now: UnixMillis,
) -> Result<v1::PlanRestoreResponse> {
    if request.at > now {
        return Err(Error::invalid("the time to recover to is in the future"));
    }
    let step = RestoreStep {
        source: Some(source.clone()),
        // The destination does not affect the choice.
        agent: Some(source.agent.clone()),
        to: Some("/preview".into()),
        accept_loss: request.accept_loss,
        if_suspect: request.accept_suspect.then_some(IfSuspect::Newest),
        ..RestoreStep::default()
    };
    let goal = Goal {
        at: (request.at != 0).then_some(request.at),
        is_preview: true,
        ..Goal::default()
    };
    let mut resolved = restore::resolve(view, tails, fleet, &step, goal, now, UnixMillis::MAX)?;
    let vanished = || Error::conflict(format!("the snapshots of {source} have just changed; try again"));
    let job = resolved.jobs.pop().ok_or_else(vanished)?;
    let snapshot = view.snapshot(job.point.snapshot)?.ok_or_else(vanished)?;
    let mut until = complete_until(view, fleet, &snapshot)?;
    if let Some(limit) = prediction::limit_of(view, tails, &job.work, &job.point)? {
        until = until.max(limit.until);
        let gap = limit
            .gap
            .filter(|gap| goal.at.is_none_or(|at| at > gap.safe_target));
        resolved.warnings.extend(gap.map(|gap| {
            format!(
                "the archive of {source} lacks WAL segment {}, so replay cannot pass it",
                gap.segment
            )
        }));
    }
    let (recovery, options) = match job.work {
        JobWork::RestoreCluster(spec) => (spec.recovery.map(Into::into), String::new()),
        JobWork::RestoreSource(spec) => (None, spec.options),
        _ => (None, String::new()),
    };
    Ok(v1::PlanRestoreResponse {
        snapshot: snapshot.id.as_bytes().to_vec().into(),
        content_bytes: job.bytes,
        recovery_point: until.min(job.point.measured_from),
        reasons: resolved.warnings,
        recovery,
        options,
    })
}
