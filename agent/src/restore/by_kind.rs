//! The restore job for source kinds that have their own restorer.

pub(crate) use holdfast_driver_dump::masked_copy::AllowArgs as AllowMaskedCopyArgs;

use crate::{kinds, restore::replay};
use holdfast_core::{Code, Result, SourceRef, fault};
use holdfast_driver_dump::logical;
use holdfast_engine::{
    blocking::blocking,
    driver::RestoreRequest,
    job_context::{JobContext, Phase},
    restore_job, sources,
    test_restore::scratch::Scratch,
};
use holdfast_proto::v1::{CheckFinding, JobResult, RunStats, SourceRestoreSpec};
use holdfast_restore::{
    Progress, RestoreOptions,
    restorer::{self, Report},
};
use std::{path::PathBuf, sync::Arc};

/// Restores to a directory in `restore_targets`, or through `scratch` into a configured server. A target that starts
/// with `/` is a directory; any other is the name of a server.
pub(crate) async fn run(
    context: &JobContext,
    source: &SourceRef,
    spec: &SourceRestoreSpec,
) -> Result<JobResult> {
    context.set_phase(Phase::Restore);
    execute(context, source, spec).await
}

/// Like [`run`], but usable within any job. The check of a recovery plan calls it with `dry_run`.
pub(crate) async fn execute(
    context: &JobContext,
    source: &SourceRef,
    spec: &SourceRestoreSpec,
) -> Result<JobResult> {
    let server = Some(spec.target.as_str()).filter(|target| !target.starts_with('/'));
    let allowed = server.is_none().then(|| restore_job::allowed_targets(context));
    if let Some(allowed) = &allowed {
        restore_job::check_target(spec.target.as_ref(), allowed)?;
    }
    let id = restore_job::snapshot_id(&spec.snapshot)?;
    let opened = restore_job::open(context, id).await?;
    let snapshot = &opened.snapshot;
    opened.check_source(source)?;
    let progress = Arc::new(Progress::default());
    let options = RestoreOptions {
        in_place: spec.in_place,
        no_space_check: spec.no_space_check,
        allowed,
        ..restore_job::options(context, &progress, spec.dry_run)
    };
    if let Some(driver) = kinds::driver_of(snapshot) {
        let request = RestoreRequest {
            context,
            snapshot,
            server,
            options: &spec.options,
            streams: None,
            predecessor: None,
        };
        let direct = RestoreOptions {
            unprivileged: !kinds::restores_privileges(context, snapshot),
            ..options.clone()
        };
        let restored = tokio::select! {
            restored = driver.restore_directly(&request, &direct) => restored?,
            never = restore_job::track_progress(context, &progress) => match never {},
        };
        if let Some((report, findings)) = restored {
            let mut result = result_of(spec, &progress, report);
            result.findings.extend(findings);
            return Ok(result);
        }
    }
    let restorer = match logical::restorer(context, &opened, server, &spec.options).await? {
        Some(restorer) => restorer,
        None => replay::replaying_restorer(context, &opened, server, &spec.options, None)
            .await?
            .ok_or_else(|| fault::invalid("this type of restore does not apply to the snapshot"))?,
    };
    let replays_in_scratch = replay::is_requested(&spec.options)
        && kinds::driver_of(snapshot).is_some_and(|driver| driver.replays_in_scratch());
    let scratch = match server {
        Some(_) => Some(make_scratch(context, "a restore into a running server").await?),
        None if replays_in_scratch => {
            Some(make_scratch(context, "the replay of this source's changes").await?)
        }
        None => None,
    };
    let dir = server
        .and(scratch.as_ref())
        .map_or_else(|| PathBuf::from(&spec.target), Scratch::fd_path);
    let report = tokio::select! {
        report = restorer::restore(restorer, snapshot, dir, options) => report,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    if let Some(scratch) = scratch
        && let Err(error) = blocking(move || scratch.remove()).await
    {
        tracing::error!(%error, "cannot remove the scratch directory; the agent retries at its next start");
    }
    Ok(result_of(spec, &progress, report?))
}

fn result_of(spec: &SourceRestoreSpec, progress: &Progress, report: Report) -> JobResult {
    let recovery_point = replay::recovery_point(&report);
    JobResult {
        snapshot: spec.snapshot.clone(),
        stats: Some(RunStats {
            files: progress.files().0,
            bytes: progress.bytes().0,
            ..RunStats::default()
        }),
        findings: sources::findings(Code::Result, vec![report.summary])
            .chain(recovery_point)
            .chain(sources::findings(Code::Note, report.notes))
            .chain(
                report
                    .coded_notes
                    .into_iter()
                    .map(|(code, text)| CheckFinding::new(code, text)),
            )
            .collect(),
        ..restore_job::completed_result(report.missing)
    }
}

async fn make_scratch(context: &JobContext, purpose: &str) -> Result<Scratch> {
    let root = context.config.scratch.clone().ok_or_else(|| {
        fault::denied(format!(
            "{purpose} needs temporary space; set `scratch` in agent.toml and reload the agent"
        ))
    })?;
    let job = context.job;
    blocking(move || Scratch::make(&root, job)).await
}
