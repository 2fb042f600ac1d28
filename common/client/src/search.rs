//! Searches file names in many snapshots. Names are encrypted, so this runs where the keys are.

use crate::{cluster::Cluster, data::Opener, rows::SnapshotRow};
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, Result};
use holdfast_restore::{
    find::{Query, Version, find},
    shown,
};
use std::collections::BTreeMap;

/// Number of root objects that are requested concurrently.
const ROOTS_IN_FLIGHT: usize = 16;

/// The result of a search.
#[derive(Debug, Default)]
pub struct Matches {
    /// Sorted by source, vault and path. The `snapshots` of a version are indexes into the searched rows.
    pub versions: Vec<Version>,
    /// Snapshots and directories that could not be searched. Warnings name them.
    pub unreadable: u64,
}

/// Searches these snapshots, which are sorted newest first.
pub async fn search(
    cluster: &Cluster,
    opener: &Opener<'_>,
    rows: &[SnapshotRow],
    query: &Query,
) -> Result<Matches> {
    let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (index, row) in rows.iter().enumerate() {
        groups
            .entry((row.source.clone(), row.vault))
            .or_default()
            .push(index);
    }
    let mut matches = Matches::default();
    for ((source, _), group) in groups {
        let mut opening = stream::iter(group)
            .map(|index| async move { (index, opener.open(&rows[index]).await) })
            .buffered(ROOTS_IN_FLIGHT);
        let (mut opened_row_indexes, mut snapshots) = (Vec::new(), Vec::new());
        while let Some((index, outcome)) = opening.next().await {
            match outcome {
                Ok(snapshot) => {
                    opened_row_indexes.push(index);
                    snapshots.push(snapshot);
                }
                Err(fault) if fault.kind.is_transient() || fault.kind == ErrorKind::ApprovalNeeded => {
                    return Err(fault);
                }
                Err(fault) => {
                    matches.unreadable += 1;
                    let text = format!("cannot search {source}@{}: {}", rows[index].id, fault.message);
                    cluster.notices.warn(text);
                }
            }
        }
        let versions = find(snapshots, query.clone()).await?;
        matches.unreadable += versions.problems.count;
        for problem in versions.problems.listed {
            cluster.notices.warn(format!(
                "cannot search one version of {} in {source}: {}",
                shown(&problem.path),
                problem.reason
            ));
        }
        for mut version in versions.found {
            // Convert indexes into the opened snapshots to indexes into `rows`.
            version
                .snapshots
                .iter_mut()
                .for_each(|at| *at = opened_row_indexes[*at]);
            matches.versions.push(version);
        }
    }
    Ok(matches)
}
