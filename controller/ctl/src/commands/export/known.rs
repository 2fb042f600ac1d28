//! Collects what the cluster knows against the exported snapshots, so that `recover` can judge them without it.

use crate::{cluster::Cluster, commands::restore::successor, rows::SnapshotRow};
use holdfast_client::{journal::journal_summary, restore::unfollowed_primary, rows::LostItemRow};
use holdfast_core::{ErrorKind, Result, SnapshotId, SourceRef};
use holdfast_policy::{
    Unit,
    items::{Content, Damage, Loss, Size},
    succession::End,
};
use holdfast_restore::{ExportedFindings, SnapshotFindings};
use std::collections::BTreeSet;

pub(super) async fn collect(
    cluster: &Cluster,
    sources: BTreeSet<SourceRef>,
    exported: &[SnapshotId],
) -> Result<ExportedFindings> {
    let mut findings = ExportedFindings::default();
    for source in sources {
        let rows = cluster.snapshots(Some(&source), false).await?;
        findings.snapshots.extend(of_source(&rows, exported));
        if let Some(limit) = limit_by_primary(cluster, &source).await? {
            findings.unfollowed_primaries.push((source.clone(), limit));
        }
        match successor::end_of(cluster, &source).await? {
            Some(End::ReplacedBy(successor)) => findings.ended.push((source, Some(successor))),
            Some(End::Withdrawn) => findings.ended.push((source, None)),
            None => {}
        }
    }
    Ok(findings)
}

/// Describes how a primary whose commits the journal does not receive limits the recovery of a source, if it has one.
async fn limit_by_primary(cluster: &Cluster, source: &SourceRef) -> Result<Option<String>> {
    match journal_summary(cluster, source).await {
        Ok(summary) => Ok(unfollowed_primary(&summary).map(|recoverable| recoverable.text.clone())),
        // The source was deleted.
        Err(fault) if fault.kind == ErrorKind::NotFound => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// An untested snapshot inherits the result of the last test before it, so that snapshot is listed too.
fn of_source(newest_first: &[SnapshotRow], exported: &[SnapshotId]) -> Vec<SnapshotFindings> {
    let mut all = Vec::new();
    let mut needs_test = false;
    for row in newest_first.iter().filter(|row| row.is_visible()) {
        let restored_in_test = row.last_test.as_ref().map(|test| test.verdict != "failed");
        let is_examined = restored_in_test == Some(true);
        if exported.contains(&row.id) || (needs_test && is_examined) {
            needs_test = !is_examined;
            let lacking = row.lost_items.iter().filter(|item| !item.is_refilled);
            all.push(SnapshotFindings {
                id: row.id,
                source: row.source.clone(),
                sequence: row.sequence,
                label: row.label.clone(),
                has_anomaly: row.anomaly.is_some() && !row.findings.only_items_suspect,
                restored_in_test,
                gaps: row.gaps.clone(),
                losses: lacking.map(loss_of).collect(),
            });
        }
    }
    all
}

/// A row lacks the item's former size and the time of the loss, which `recover` does not need.
fn loss_of(item: &LostItemRow) -> Loss {
    let now = match item.remaining {
        0 => Content::Missing,
        count => Content::Present(Size { count, bytes: 0 }),
    };
    Loss {
        path: item.path.clone(),
        files: 0,
        since: 0,
        last_copy: item.last_copy,
        damage: Some(Damage {
            unit: Unit::Files,
            before: Size::default(),
            now,
        }),
        until: None,
    }
}
