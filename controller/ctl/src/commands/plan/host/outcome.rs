//! Compares a recovered host with the lost one, through the inventories in their snapshots.

use super::survey::Survey;
use crate::{cluster::Cluster, recovery::RunReport};
use holdfast_client::data::Opener;
use holdfast_core::{Result, SnapshotId, escape, fault::invalid};
use holdfast_inventory::{
    Inventory,
    compare::{self, Difference, Severity},
};
use holdfast_policy::host_recovery::{Aspect, Decisions};
use holdfast_recovery::StepState;
use holdfast_repo::Root;
use serde::Serialize;

/// The result of a recovery, in its stable JSON form.
#[derive(Serialize)]
pub(super) struct Outcome<'r> {
    #[serde(flatten)]
    pub run: &'r RunReport,
    /// The problems come first, and among them those of security.
    pub differences: Vec<Difference>,
}

/// Returns the differences after a run that has succeeded.
pub(super) async fn differences(
    cluster: &Cluster,
    survey: &Survey,
    decisions: &Decisions,
    run: &RunReport,
) -> Result<Vec<Difference>> {
    let restored = run.steps.iter().flat_map(|step| &step.snapshots);
    let restored = roots(cluster, restored.map(|used| used.snapshot).collect()).await?;
    let mut found = Vec::new();
    if let Some(lost) = Inventory::newest(&restored) {
        let mut latest = Vec::new();
        for source in cluster.sources().await? {
            if source.r#ref.is_some_and(|name| name.agent == survey.to.as_str())
                && !source.latest_snapshot.is_empty()
            {
                latest.push(SnapshotId::try_from(&source.latest_snapshot[..]).map_err(invalid)?);
            }
        }
        let mut latest = roots(cluster, latest).await?;
        // Under its old name, the host continues sources whose newest snapshot may still be the lost host's.
        latest.retain(|root| restored.iter().all(|old| old.clear.signer != root.clear.signer));
        found = match Inventory::newest(&latest) {
            Some(new) => compare::differences(&lost, &new, decisions, &|path| survey.restores(path)),
            None => vec![Difference::problem(
                Aspect::Services,
                "the new host's backups have no inventory, so it was not compared with the lost one",
                "see `journalctl -u holdfast-agent` there",
            )],
        };
    }
    let failed = run.steps.iter().filter(|step| step.state != StepState::Succeeded);
    found.extend(failed.map(|step| {
        let text = format!("step {} did not succeed: {}", step.name, step.message);
        Difference::problem(Aspect::Services, text, "complete that step on the host")
    }));
    found.sort_by_key(|difference| (difference.severity, difference.aspect));
    Ok(found)
}

async fn roots(cluster: &Cluster, ids: Vec<SnapshotId>) -> Result<Vec<Root>> {
    let opener = Opener::new(cluster).await?;
    let mut roots = Vec::new();
    for id in ids {
        roots.push(opener.open(&cluster.snapshot(id).await?).await?.root().clone());
    }
    Ok(roots)
}

pub(super) fn line(difference: &Difference) -> String {
    let Difference { text, remedy, .. } = difference;
    escape(&match difference.severity {
        Severity::Problem => format!("DIFFERS: {text}; {remedy}"),
        Severity::Accepted => format!("Accepted: {text}"),
        Severity::Note => format!("Note: {text}"),
    })
}
