//! The restore job, which restores files into a directory that `agent.toml` allows.

use crate::kinds;
use holdfast_core::{Code, Result, SourceRef, count_of};
use holdfast_engine::{
    job_context::{JobContext, Phase},
    restore::{describe_problems, privileges_finding},
    restore_job::{
        allowed_targets, check_target, completed_result, open, options, restore_stats, snapshot_id,
        track_progress,
    },
};
use holdfast_proto::v1::{CheckFinding, JobResult, RestoreSpec};
use holdfast_restore::{
    Layout, OwnerInDoubt, Owners, Progress, RestoreOptions, RestoreReport, Snapshot, extra_paths,
    path::from_job_text, plan::IfExists, restore,
};
use std::{path::Path, sync::Arc};

/// Maximum number of paths listed in each section of the restore plan. The controllers can see these paths.
const LISTED_PATHS_MAX: usize = 5;

/// Runs a restore job.
pub async fn run(context: &JobContext, source: &SourceRef, spec: &RestoreSpec) -> Result<JobResult> {
    context.set_phase(Phase::Restore);
    execute(context, source, spec).await
}

/// Like [`run`], but usable within any job. The check of a recovery plan calls it with `dry_run`.
pub(crate) async fn execute(
    context: &JobContext,
    source: &SourceRef,
    spec: &RestoreSpec,
) -> Result<JobResult> {
    let RestoreSpec {
        snapshot: id_bytes,
        target,
        paths,
        in_place,
        numeric_owner,
        options: requested,
    } = spec;
    let requested = requested.clone().unwrap_or_default();
    let (target, allowed) = (Path::new(target), allowed_targets(context));
    check_target(target, &allowed)?;
    let id = snapshot_id(id_bytes)?;
    let opened = open(context, id).await?;
    opened.check_source(source)?;
    let snapshot = opened.snapshot;
    let progress = Arc::new(Progress::default());
    let restores_privileges = kinds::restores_privileges(context, &snapshot);
    let options = RestoreOptions {
        paths: paths.iter().map(|path| from_job_text(path)).collect(),
        in_place: *in_place,
        owners: if *numeric_owner {
            Owners::ByNumber
        } else {
            Owners::ByName
        },
        allowed: Some(allowed),
        unprivileged: !restores_privileges,
        if_exists: IfExists::of(requested.keep_newer, requested.only_missing),
        overwrite: requested.overwrite,
        no_space_check: requested.no_space_check,
        layout: if requested.strip_prefix.is_empty() {
            Layout::Paths
        } else {
            Layout::Below(requested.strip_prefix.into_bytes())
        },
        ..options(context, &progress, requested.dry_run)
    };
    let extra = describe_extra_paths(&snapshot, target, &options).await;
    let report = tokio::select! {
        report = restore(&snapshot, target, options) => report?,
        never = track_progress(context, &progress) => match never {},
    };
    Ok(JobResult {
        snapshot: id_bytes.clone(),
        stats: Some(restore_stats(&report)),
        findings: privileges_finding(&report)
            .into_iter()
            .chain(extra)
            .chain(super::history::paths(&snapshot, spec))
            .chain(plan_findings(&report))
            .chain(report.owners_in_doubt.iter().map(owner_finding))
            .collect(),
        ..completed_result(match report.problems.count {
            0 => None,
            _ => Some(describe_problems(&report)),
        })
    })
}

/// Returns a warning about paths that an in-place restore leaves in its target although the snapshot lacks them. An
/// example is a file that an earlier disaster recovery restored, and that has since been deleted in production.
async fn describe_extra_paths(
    snapshot: &Snapshot,
    target: &Path,
    options: &RestoreOptions,
) -> Option<CheckFinding> {
    if !options.in_place {
        return None;
    }
    let why = match extra_paths(snapshot, target, options.clone()).await {
        Ok(extra) if extra.count == 0 => return None,
        Ok(mut extra) => {
            extra.listed.truncate(LISTED_PATHS_MAX);
            let more = if extra.count > extra.listed.len() as u64 {
                " and more"
            } else {
                ""
            };
            let (count, listed) = (count_of(extra.count, "path"), extra.listed.join(", "));
            format!("the target keeps {count} not in the snapshot: {listed}{more}")
        }
        Err(error) => {
            format!("the target could not be searched for paths that are not in the snapshot: {error}")
        }
    };
    Some(
        CheckFinding::new(Code::ExtraPaths, why)
            .with_fix("delete any that are outdated, or restore into an empty directory"),
    )
}

/// One finding for each section of the restore plan, and one for modes and times that the target refused to set.
fn plan_findings(report: &RestoreReport) -> impl Iterator<Item = CheckFinding> {
    let lines = report
        .plan
        .iter()
        .flat_map(|plan| plan.sections(LISTED_PATHS_MAX, 0));
    let lines = lines.map(|(head, paths)| {
        if paths.is_empty() {
            head
        } else {
            format!("{head}: {}", paths.join(", "))
        }
    });
    let modes = (report.modes_left > 0).then(|| {
        format!(
            "the target refused to set the mode or time of {}",
            count_of(report.modes_left, "path")
        )
    });
    let modes = modes.map(|why| CheckFinding::new(Code::MetadataRefused, why));
    lines.map(|why| CheckFinding::new(Code::Plan, why)).chain(modes)
}

/// The finding for an owner whose account on this host differs from the one in the snapshot.
fn owner_finding(owner: &OwnerInDoubt) -> CheckFinding {
    CheckFinding::new(Code::Owner, owner.to_string())
        .with_fix("if that is wrong, create the account and restore again with --in-place")
}
