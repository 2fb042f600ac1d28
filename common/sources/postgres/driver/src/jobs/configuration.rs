//! Gives the service of a recovered PostgreSQL cluster the configuration of the original, in a recovery plan.

use super::cluster;
use crate::restore::{Backup, SavedConfig, service::PackagedService};
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    job_context::JobContext,
    restore_job::{self, allowed_targets, check_target},
    setup::server::{ServerSetup as _, SettingsFile},
};
use holdfast_proto::v1::ClusterRestoreSpec;
use holdfast_restore::Snapshot;
use std::path::{Path, PathBuf};

/// The files to install for a restore into the original's directory on another host. Fails if this host's service would
/// start the cluster with other settings, and the host does not allow replacing them.
pub async fn needed(
    context: &JobContext,
    snapshot: &Snapshot,
    spec: &ClusterRestoreSpec,
) -> Result<Vec<SettingsFile>> {
    if snapshot.root().clear.source.agent == context.state.membership.name {
        return Ok(Vec::new());
    }
    let (owned, target) = (snapshot.clone(), PathBuf::from(&spec.target));
    let reading = snapshot.reader().blocking(move |opener| {
        let is_original = SavedConfig::is_complete_for(opener, &owned, &target)?;
        Ok(is_original.then(|| PackagedService.settings(&owned, opener, &|_| false)))
    });
    let files = reading.await?.transpose()?.unwrap_or_default().files;
    // Without any of these files, this host has no service for the cluster.
    if !files.iter().any(|file| file.path.exists()) {
        return Ok(Vec::new());
    }
    let allowed = allowed_targets(context);
    let dirs = files.iter().filter_map(|file| file.path.parent());
    match dirs.into_iter().find(|dir| check_target(dir, &allowed).is_err()) {
        None => Ok(files),
        // The job's own server reads the configuration from the data directory.
        Some(_) if spec.start => Ok(Vec::new()),
        Some(dir) => Err(fault::denied(format!(
            "the configuration in {0} differs from the original's, and the service would start the cluster with it; add \
             {0} to `restore_targets` in agent.toml, so that the plan can replace it",
            dir.display()
        ))),
    }
}

/// Installs those files, if the restore can start. Returns a note for each file that was replaced.
pub async fn prepare(
    context: &JobContext,
    source: &SourceRef,
    spec: &ClusterRestoreSpec,
) -> Result<Vec<String>> {
    check_target(Path::new(&spec.target), &allowed_targets(context))?;
    let opened = restore_job::open(context, restore_job::snapshot_id(&spec.snapshot)?).await?;
    opened.check_source(source)?;
    let files = needed(context, &opened.snapshot, spec).await?;
    let Some(backup) = Backup::find(&opened.snapshot)
        .await?
        .filter(|_| !files.is_empty())
    else {
        return Ok(Vec::new());
    };
    // A refused restore must not change the configuration of a server that is in use.
    let request =
        cluster::build_request(context, source, spec, spec.target.clone().into(), &opened, true).await?;
    cluster::dry_run(context, &opened, &backup, request).await?;
    let suffix = format!("before-{}", context.job);
    blocking(move || {
        let mut notes = Vec::new();
        for file in &files {
            let saved = file.path.with_added_extension(&suffix);
            if file.path.exists() && !saved.exists() {
                std::fs::hard_link(&file.path, &saved).map_err(fault::io_at("save", &file.path))?;
                let (path, saved) = (file.path.display(), saved.display());
                notes.push(format!(
                    "{path} now has the original's settings; its former content is in {saved}"
                ));
            }
            file.install()?;
        }
        Ok(notes)
    })
    .await
}
