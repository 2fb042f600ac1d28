//! Runs the restore steps of a recovery drill. A step writes only to the drill's scratch directory or Kubernetes
//! namespaces, and leaves the restored data there for the drill's checks. A restored PostgreSQL server does not archive
//! WAL, and is isolated as `isolation` describes.

pub(crate) mod access;
pub(crate) mod directory;
mod servers;

use super::files::{check_space, make_target};
use crate::{kinds, restore::replay};
use holdfast_core::{Code, ErrorKind, Fault, Name, Result, SourceRef, count_of, fault};
use holdfast_driver_postgres::{jobs::drill as postgres_drill, restore::Backup};
use holdfast_engine::{
    blocking::blocking,
    driver::DrillTarget,
    job_context::{JobContext, Phase, succeeded},
    restore::describe_problems,
    restore_job::{self, SecondaryStore, restore_stats},
    sources,
    test_restore::{cancelled_error, headroom, scratch::Scratch},
};
use holdfast_proto::v1::{DrillRestoreWork, JobResult, RunStats};
use holdfast_restore::{
    AllowedTargets, Layout, Owners, Progress, RestoreOptions, Snapshot, restore, restorer,
};
use std::{path::Path, sync::Arc};

/// Restores a snapshot into its own subdirectory of the drill's directory, and removes that subdirectory if the restore
/// does not succeed. Its name is `STEP`, or `STEP+AGENT+SOURCE` for a member of a group.
pub(crate) async fn run(
    context: &JobContext,
    source: &SourceRef,
    work: &DrillRestoreWork,
) -> Result<JobResult> {
    if work
        .directory
        .split('+')
        .any(|part| part.parse::<Name>().is_err())
    {
        return Err(fault::invalid(format!(
            "{:?} is not a valid directory name for a drill",
            work.directory
        )));
    }
    context.set_phase(Phase::Restore);
    let scratch_root = context.config.scratch.clone().ok_or_else(|| {
        fault::denied("a drill needs temporary space; set `scratch` in agent.toml and reload the agent")
    })?;
    let (plan, name, job) = (plan_name(&work.plan)?, work.directory.clone(), context.job);
    let scratch =
        blocking(move || Scratch::make_named(&directory::create(&scratch_root, &plan)?, name, job)).await?;
    let restoring = restore_into(context, source, work, &scratch);
    let mut result = headroom::supervise(&scratch, &context.cancel, restoring).await;
    // `supervise` also sets the cancel flag when the host runs low on space or memory. That error must not be reported
    // as a cancellation.
    let is_out_of_resources = result
        .as_ref()
        .is_err_and(|error| error.kind == ErrorKind::NoSpace);
    let is_cancelled = context.is_cancelled() && !is_out_of_resources;
    if is_cancelled {
        result = Err(cancelled_error());
    }
    if !result.as_ref().is_ok_and(|result| result.has_succeeded()) {
        let removed = blocking(move || {
            let drill_dir = scratch.path().parent().map(ToOwned::to_owned);
            scratch.remove()?;
            // The drill's cleanup does not wait for a cancelled job, so this job may have recreated the drill's
            // directory after the cleanup removed it. `remove_dir` succeeds only if the directory is empty.
            if let Some(drill_dir) = drill_dir
                && is_cancelled
            {
                let _ = std::fs::remove_dir(drill_dir);
            }
            Ok(())
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "cannot remove a failed restore; the drill's cleanup will retry");
        }
    }
    Ok(JobResult {
        snapshot: work.snapshot.clone(),
        ..result?
    })
}

/// Stops the processes of a plan's drill and removes its data.
pub(crate) async fn clean_up(context: &JobContext, plan: &str) -> Result<JobResult> {
    context.set_phase(Phase::Clean);
    let plan = plan_name(plan)?;
    if let Some(root) = context.config.scratch.clone() {
        let plan = plan.clone();
        blocking(move || directory::remove(&root, &plan)).await?;
    }
    for driver in kinds::drivers() {
        driver.clean_up_drill(context, &plan).await?;
    }
    Ok(succeeded(sources::findings(
        Code::Result,
        vec!["removed the scratch data".into()],
    )))
}

fn plan_name(text: &str) -> Result<Name> {
    text.parse::<Name>().map_err(fault::invalid)
}

/// Restores the snapshot into `scratch`. A PostgreSQL cluster is also started and recovered.
async fn restore_into(
    context: &JobContext,
    source: &SourceRef,
    work: &DrillRestoreWork,
    scratch: &Scratch,
) -> Result<JobResult> {
    let id = restore_job::snapshot_id(&work.snapshot)?;
    let store = (!work.store.is_empty()).then(|| SecondaryStore {
        name: work.store.clone(),
        before: work.stored_before,
    });
    let opened = tokio::select! {
        opened = restore_job::open_from(context, id, store) => opened?,
        () = context.cancelled() => return Err(cancelled_error()),
    };
    opened.check_source(source)?;
    let backup = Backup::find(&opened.snapshot).await?;
    match backup {
        Some(backup) => postgres_drill::restore(context, source, &opened, &backup, work, scratch).await,
        None => restore_files(context, &opened, work, scratch).await,
    }
}

/// Restores any snapshot that is not a physical PostgreSQL backup.
async fn restore_files(
    context: &JobContext,
    opened: &restore_job::OpenSnapshot,
    work: &DrillRestoreWork,
    scratch: &Scratch,
) -> Result<JobResult> {
    let snapshot = &opened.snapshot;
    let mut notes = Vec::new();
    let destination = match kinds::driver_of(snapshot) {
        Some(driver) => driver.drill_target(context, snapshot, work).await?,
        None => DrillTarget::Directory,
    };
    let is_external = matches!(destination, DrillTarget::External(_));
    if work.paths.is_empty() && !is_external {
        check_space(snapshot, scratch)?;
    }
    let target = make_target(scratch)?;
    let progress = Arc::new(Progress::default());
    let options = RestoreOptions {
        allowed: Some(AllowedTargets::new(&[scratch.real_path()?])),
        ..restore_job::options(context, &progress, false)
    };
    let (restorer, loader) = match destination {
        DrillTarget::Directory => (servers::restorer(context, opened, work, false).await?, None),
        DrillTarget::Server { product, programs } => {
            let start = servers::prepare_start(snapshot, scratch, product, programs, &mut notes)?;
            (servers::restorer(context, opened, work, start).await?, None)
        }
        DrillTarget::Loaded(loader) => (
            None,
            Some(loader(servers::stream_replay(context, opened, work).await?)),
        ),
        DrillTarget::External(restorer) => (Some(restorer), None),
    };
    let mut recovery_point = None;
    let restoring = async {
        if let Some(restorer) = restorer {
            let report = restorer::restore(restorer, snapshot, target, options).await;
            let stats = RunStats {
                files: progress.files().0,
                bytes: progress.bytes().0,
                ..RunStats::default()
            };
            let report = report?;
            recovery_point = replay::recovery_point(&report);
            if is_external {
                notes.extend(report.notes);
            }
            return Ok::<_, Fault>((stats, report.summary));
        }
        restore_plain_files(context, snapshot, work, &target, options).await
    };
    let (stats, mut summary) = tokio::select! {
        restored = restoring => restored?,
        never = restore_job::track_progress(context, &progress) => match never {},
    };
    if let Some(loader) = loader {
        let loaded = servers::load_dump(context, snapshot, loader, scratch, &mut notes).await?;
        if let Some(report) = loaded {
            recovery_point = replay::recovery_point(&report);
            summary = report.summary;
        }
    }
    let mut findings: Vec<_> = sources::findings(Code::Result, vec![summary]).collect();
    findings.extend(recovery_point);
    findings.extend(sources::findings(Code::Note, notes));
    Ok(JobResult {
        stats: Some(stats),
        ..succeeded(findings)
    })
}

/// Restores the requested paths as plain files. Returns the statistics and a summary.
async fn restore_plain_files(
    context: &JobContext,
    snapshot: &Snapshot,
    work: &DrillRestoreWork,
    target: &Path,
    options: RestoreOptions,
) -> Result<(RunStats, String)> {
    let options = RestoreOptions {
        paths: work.paths.iter().map(|path| path.as_bytes().to_vec()).collect(),
        owners: Owners::ByName,
        unprivileged: !kinds::restores_privileges(context, snapshot),
        layout: match work.strip_prefix.as_str() {
            "" => Layout::Paths,
            prefix => Layout::Below(prefix.as_bytes().to_vec()),
        },
        ..options
    };
    let report = restore(snapshot, target, options).await?;
    if report.problems.count > 0 {
        return Err(fault::corrupt(describe_problems(&report)));
    }
    if let Some(reason) = super::databases::check(context, target).await?.failure() {
        return Err(fault::corrupt(reason));
    }
    Ok((
        restore_stats(&report),
        format!("restored {}", count_of(report.files, "file")),
    ))
}
