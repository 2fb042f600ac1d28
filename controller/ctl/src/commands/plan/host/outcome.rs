//! Compares a recovered host with the lost one, through the inventories in their snapshots.

use super::survey::Survey;
use crate::{
    cluster::Cluster,
    commands::backup::{self, BackupTarget, job},
    recovery::RunReport,
};
use holdfast_client::data::Opener;
use holdfast_core::{
    Name, Result, SnapshotId, SourceRef, escape,
    fault::{conflict, invalid},
    message,
};
use holdfast_inventory::{
    Inventory,
    compare::{self, Difference, Severity},
};
use holdfast_policy::host_recovery::{Aspect, Decisions, START_SERVICES};
use holdfast_proto::job_state;
use holdfast_recovery::StepState;
use holdfast_repo::Root;
use serde::Serialize;
use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::Path};

/// The result of a recovery, in its stable JSON form.
#[derive(Serialize)]
pub(super) struct Outcome<'r> {
    #[serde(flatten)]
    pub run: &'r RunReport,
    /// The problems come first, and among them those of security.
    pub differences: Vec<Difference>,
}

/// The backup whose inventory describes the new host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// The run has just backed the host up.
    LastBackup,
    /// The administrator may have changed the host since the run.
    NewBackup,
}

/// Returns the differences after a run that has succeeded.
pub(super) async fn differences(
    cluster: &Cluster,
    survey: &Survey,
    decisions: &Decisions,
    run: &RunReport,
    evidence: Evidence,
) -> Result<Vec<Difference>> {
    let restored = run.steps.iter().flat_map(|step| &step.snapshots);
    let restored = roots(cluster, restored.map(|used| used.snapshot).collect()).await?;
    let mut found = Vec::new();
    let mut step_severity = Severity::Problem;
    if let Some(lost) = Inventory::newest(&restored) {
        let mut latest = latest_roots(cluster, &survey.to).await?;
        // Under its old name, the host continues sources whose newest snapshot may still be the lost host's.
        latest.retain(|root| restored.iter().all(|old| old.clear.signer != root.clear.signer));
        if evidence == Evidence::NewBackup
            && let Some(source) = latest.first().map(|root| root.clear.source.clone())
        {
            latest = roots(cluster, vec![back_up(cluster, source).await?]).await?;
            // The comparison of the units, ports, firewall and temporary paths replaces the result of their start.
            if !lost.unread.contains(&Aspect::Services) {
                step_severity = Severity::Note;
            }
        }
        // A survey no longer lists the sources that have a successor.
        let is_restored = |path: &Path| {
            survey.restores(path)
                || lost.servers.iter().any(|server| path.starts_with(&server.dir))
                || restored.iter().any(|root| has_path(root, path))
        };
        found = match Inventory::newest(&latest) {
            Some(new) => compare::differences(&lost, &new, decisions, &is_restored),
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
        let mut difference = Difference::problem(Aspect::Services, text, "complete that step on the host");
        if step.name == START_SERVICES {
            difference.severity = step_severity;
        }
        difference
    }));
    found.sort_by_key(|difference| (difference.severity, difference.aspect));
    Ok(found)
}

/// The roots of a host's newest snapshots. Those of files come first, because their backups are the quickest.
async fn latest_roots(cluster: &Cluster, host: &Name) -> Result<Vec<Root>> {
    let mut sources = cluster.sources().await?;
    sources.sort_by_key(|source| source.files.is_none());
    let mut latest = Vec::new();
    for source in sources {
        if source.r#ref.is_some_and(|name| name.agent == host.as_str()) && !source.latest_snapshot.is_empty()
        {
            latest.push(SnapshotId::try_from(&source.latest_snapshot[..]).map_err(invalid)?);
        }
    }
    roots(cluster, latest).await
}

async fn back_up(cluster: &Cluster, source: SourceRef) -> Result<SnapshotId> {
    message!("Backing up {source}, which records the present state of its host");
    let target = BackupTarget {
        source,
        agent: None,
        label: None,
    };
    let id = backup::start(cluster, &target, true).await?;
    let finished = job::follow(cluster, id).await?;
    let has_snapshot = [job_state::SUCCEEDED, job_state::PARTIAL].contains(&finished.state.as_str());
    finished.snapshot.filter(|_| has_snapshot).ok_or_else(|| {
        conflict(format!(
            "the backup of {} did not succeed, so the hosts were not compared",
            target.source
        ))
        .with_hint(format!("holdfastctl describe jobs {id}"))
    })
}

/// Whether a path is below a tree of the snapshot. The tree `/` belongs to a source without real paths.
fn has_path(root: &Root, path: &Path) -> bool {
    root.sealed.trees.iter().any(|tree| {
        let dir = Path::new(OsStr::from_bytes(&tree.path));
        dir.parent().is_some() && path.starts_with(dir)
    })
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
