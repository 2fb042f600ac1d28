//! Checks the restores of a plan that recovers a lost host. Their targets count as empty, because they are cleared first.

use super::{Preflight, absent_target};
use crate::restore::{
    consent::{Consent, not_allowed},
    host::{data::Preparation, files::Selection, is_to_original_paths},
};
use holdfast_core::{Result, fault};
use holdfast_engine::restore_job::RECOVERED_DIRS;
use holdfast_proto::v1::{StepRequirement, step_requirement::Work};
use holdfast_repo::EntryKind;
use std::path::Path;

impl Preflight<'_> {
    pub(super) async fn check_recovery_step(
        &mut self,
        step: &StepRequirement,
        mut consent: Consent,
    ) -> Result<()> {
        let mut emptied = step.clone();
        let is_data = |target: &str| consent.scope.data.iter().any(|dir| dir == Path::new(target));
        let (id, target) = match &mut emptied.work {
            Some(Work::Restore(spec)) if is_to_original_paths(spec) => (&spec.snapshot, None),
            Some(Work::ClusterRestore(spec)) if is_data(&spec.target) => {
                (&spec.snapshot, Some(&mut spec.target))
            }
            Some(Work::SourceRestore(spec)) if is_data(&spec.target) => {
                (&spec.snapshot, Some(&mut spec.target))
            }
            _ => return self.check_step(step).await,
        };
        let snapshot = self.open(id).await?.snapshot;
        let host = &snapshot.root().clear.source.agent;
        if *host != consent.host {
            return Err(not_allowed(&format!("the recovery of {host}")));
        }
        let Some(target) = target else {
            let selection = Selection::of(&snapshot, &consent).await?;
            // The later steps are checked as if this one had succeeded.
            let checked = selection.check(self.context, &consent, &snapshot).await;
            for (path, entry) in selection.replaced {
                let bytes = match entry.kind {
                    EntryKind::Dir { bytes, .. } => bytes,
                    _ => entry.size(),
                };
                if !path.is_symlink() && consent.progress.cleared.insert(path.clone()) {
                    self.projection.reserve(Path::new(&absent_target(&path)), bytes)?;
                    self.projection.add(&path);
                }
            }
            self.recovery = Some(consent);
            self.warnings = checked?;
            return Ok(());
        };
        let preparation = Preparation::of(&snapshot, &consent, Path::new(target)).await?;
        self.warnings = preparation.check(consent.clone()).await?;
        *target = absent_target(Path::new(target));
        RECOVERED_DIRS
            .scope(consent.scope.data, self.check_step(&emptied))
            .await?;
        // The built-in commands remove no other obstacle.
        self.obstacles
            .drain(..)
            .next()
            .map_or(Ok(()), |text| Err(fault::conflict(text)))
    }

    /// Whether the recovery of a host stops a PostgreSQL server, which probably holds the address that is needed.
    pub(super) fn stops_postgres(&self) -> bool {
        self.recovery.iter().any(|Consent { progress, .. }| {
            let mut dirs = progress.stopped.values().chain(progress.servers.keys());
            dirs.any(|dir| dir.join("postmaster.pid").exists())
        })
    }
}
