//! The jobs for the sources of a lost host, while this host consents to its recovery.
//!
//! Such a restore first moves the new installation's files aside. It can be repeated, and then continues its own work.

mod accounts;
pub(crate) mod agent_settings;
mod aside;
pub(crate) mod data;
mod environment;
pub(crate) mod files;
pub(crate) mod firewall;
mod gates;
pub(crate) mod inventory;
mod layout;
mod paths;
pub(crate) mod services;
pub(crate) mod start;
pub(crate) mod surroundings;
pub(crate) mod tools;

use super::{
    by_kind,
    consent::{Consent, Stage},
};
use holdfast_core::{Code, Result, SourceRef, fault, format_size};
use holdfast_driver_postgres::jobs::cluster;
use holdfast_engine::{
    blocking::blocking,
    job_context::{JobContext, Phase},
    restore_job::{self, RECOVERED_DIRS},
    setup::server::set_owner,
    sources::hooks,
};
use holdfast_proto::v1::{CheckFinding, JobOffer, JobResult, RestoreSpec, job_offer::Work};
use std::path::Path;

/// Maximum number of paths or accounts that a message lists.
const LISTED_MAX: usize = 8;

/// Whether a job returns all files of a snapshot to their original paths.
pub(crate) fn is_to_original_paths(spec: &RestoreSpec) -> bool {
    spec.target == "/" && spec.in_place && spec.paths.is_empty() && spec.options.is_none()
}

/// Runs a job that belongs to the recovery, and refuses backups of the incomplete host. Returns `None` for other jobs.
pub(crate) async fn run(
    context: &JobContext,
    offer: &JobOffer,
    source: Option<SourceRef>,
) -> Result<Option<JobResult>> {
    let both = Consent::read(&context.config.state_dir)?.zip(source.as_ref());
    let Some((consent, source)) = both.filter(|(consent, source)| consent.host == source.agent) else {
        return Ok(None);
    };
    let is_data = |target: &str| consent.scope.data.iter().any(|dir| dir == Path::new(target));
    let (id, target) = match (&offer.work, consent.progress.stage) {
        (Some(Work::Backup(_)), _) if !consent.progress.allows_backups => {
            return Err(fault::denied(format!(
                "this host is not backed up until it is recovered; run: holdfastctl host recover {}",
                consent.host
            )));
        }
        (_, Stage::Waiting | Stage::Started) => return Ok(None),
        (Some(Work::Restore(spec)), _) if is_to_original_paths(spec) => (&spec.snapshot, &spec.target),
        (Some(Work::ClusterRestore(spec)), _) if is_data(&spec.target) => (&spec.snapshot, &spec.target),
        (Some(Work::SourceRestore(spec)), _) if is_data(&spec.target) && !spec.dry_run => {
            (&spec.snapshot, &spec.target)
        }
        _ => return Ok(None),
    };
    context.set_phase(Phase::Restore);
    let opened = restore_job::open(context, restore_job::snapshot_id(id)?).await?;
    opened.check_source(source)?;
    if !matches!(offer.work, Some(Work::ClusterRestore(_))) {
        hooks::inherit(&context.state, opened.snapshot.root())?;
    }
    if let Some(Work::Restore(spec)) = &offer.work {
        return files::run(context, consent, &opened.snapshot, spec)
            .await
            .map(Some);
    }
    let preparation = data::Preparation::of(&opened.snapshot, &consent, Path::new(target)).await?;
    let dirs = consent.scope.data.clone();
    let note = blocking(move || preparation.apply(consent)).await?;
    let mut result = match &offer.work {
        // The old host is lost, so the server is not held back as in a plan that may be an exercise.
        Some(Work::ClusterRestore(spec)) => {
            RECOVERED_DIRS
                .scope(dirs, cluster::run(context, source, spec, !spec.production))
                .await?
        }
        Some(Work::SourceRestore(spec)) => {
            RECOVERED_DIRS
                .scope(dirs, by_kind::run(context, source, spec))
                .await?
        }
        _ => return Ok(None),
    };
    // The later steps make this advice obsolete.
    result.findings.retain(|found| found.code() != Code::ManualStart);
    result
        .findings
        .extend(note.map(|note| CheckFinding::new(Code::Note, note)));
    Ok(Some(result))
}

fn describe_moved(consent: &Consent, size: u64) -> Option<String> {
    let dir = consent.aside_root();
    (size > 0).then(|| {
        format!(
            "the existing files ({} or more) are moved to {}",
            format_size(size),
            dir.display()
        )
    })
}
