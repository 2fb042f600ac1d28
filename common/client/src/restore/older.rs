//! Finds the items of a file source that an older snapshot supplies, because the selected one has no intact copy.

use super::{RestoreRequest, select_by_time};
use crate::{
    address::At,
    cluster::Cluster,
    data::Opener,
    latest::{self, Purpose, gaps},
    losses,
    rows::SnapshotRow,
};
use holdfast_core::{Result, SnapshotId};
use holdfast_job::gap::Cause;
use holdfast_restore::{
    latest::{LatestRule, Scope},
    pattern::is_pattern,
};
use std::path::Path;

/// Maximum number of items that one restore takes from older snapshots. The others remain gaps.
const VERSIONS_MAX: usize = 32;

/// The newest intact version of an item.
#[derive(Debug, Clone)]
pub struct OlderVersion {
    pub item: String,
    /// The parts of the item that were requested.
    pub paths: Vec<String>,
    pub snapshot: SnapshotRow,
    /// Whether it only supplies the files that the selected snapshot could not read.
    pub only_missing: bool,
    /// Whether the selected snapshot has a damaged or torn version of it.
    pub replaces_damage: bool,
    /// Whether no better version can exist, because a test has found that of the next snapshot corrupt.
    pub is_best: bool,
}

/// Returns none unless the request is for a file source, and names no snapshot and no pattern.
pub async fn older_versions(cluster: &Cluster, request: &RestoreRequest) -> Result<Vec<OlderVersion>> {
    let mut request = request.clone();
    let wanted = match &request.scope {
        Scope::All => vec!["/".to_owned()],
        Scope::Paths(paths) if paths.iter().all(|path| is_plain_path(path)) => paths.clone(),
        _ => return Ok(Vec::new()),
    };
    let source = request.address.source.clone();
    if matches!(request.address.at, At::Snapshot(_)) || !cluster.has_files(&source).await? {
        return Ok(Vec::new());
    }
    select_by_time(&mut request)?;
    let all = cluster.snapshots(Some(&source), false).await?;
    // Select as if the lost items were supplied already.
    let mut supplied = all.clone();
    (supplied.iter_mut()).for_each(|row| losses::narrow(row, &Scope::Paths(Vec::new())));
    let rule = LatestRule::Files.rule();
    let chosen = latest::choose_by(&source, request.address.at, rule, Purpose::Restore, &supplied);
    let find = |id: SnapshotId| all.iter().find(|row| row.id == id);
    let Some(newest) = chosen.ok().and_then(|choice| find(choice.snapshot.id)) else {
        return Ok(Vec::new());
    };

    let mut candidates = Vec::new();
    for lost in losses::lacking_items(newest).filter(|lost| request.scope.covers(&lost.path)) {
        // The selection itself then returns to an older snapshot.
        if lost.last_copy.is_none() || !losses::has_other_items(newest, &request.scope) {
            return Ok(Vec::new());
        }
        candidates.push((lost.path.clone(), lost.last_copy, false, false));
    }
    let gaps = gaps::within(&source, newest.id, &all, &request.scope);
    for open in gaps.open {
        let previous = all
            .iter()
            .find(|row| row.is_visible() && row.sequence < newest.sequence);
        let is_best = open.gap.cause == Cause::Corrupt
            && open.found_in == newest.id
            && open.last_intact == previous.map(|row| row.id);
        let only_missing = open.gap.cause == Cause::Unreadable;
        if candidates.iter().all(|(item, ..)| *item != open.gap.item) {
            candidates.push((open.gap.item, open.last_intact, only_missing, is_best));
        }
    }
    candidates.retain(|(item, copy, ..)| copy.is_some() && is_plain_path(item));
    if candidates.is_empty() || cluster.context.keys(newest.vault)?.is_none() {
        return Ok(Vec::new());
    }

    let opener = Opener::new(cluster).await?;
    let mut versions = Vec::new();
    for (item, copy, only_missing, is_best) in candidates.into_iter().take(VERSIONS_MAX) {
        let Some(row) = copy.and_then(find) else { continue };
        let Ok(snapshot) = opener.open(row).await else {
            continue;
        };
        let mut paths = Vec::new();
        for path in wanted.iter().filter_map(|path| overlap(path, &item)) {
            // The item may have been created after that snapshot.
            if snapshot.lookup(path.as_bytes()).await.is_ok() {
                paths.push(path.to_owned());
            }
        }
        if !paths.is_empty() {
            versions.push(OlderVersion {
                replaces_damage: !only_missing && losses::lacking_items(newest).all(|lost| lost.path != item),
                item,
                paths,
                snapshot: row.clone(),
                only_missing,
                is_best,
            });
        }
    }
    Ok(versions)
}

fn is_plain_path(path: &str) -> bool {
    path.starts_with('/') && !is_pattern(path.as_bytes())
}

/// The inner of two paths, if one contains the other.
fn overlap<'p>(a: &'p str, b: &'p str) -> Option<&'p str> {
    let is_inside = |inner: &'p str, outer: &str| Path::new(inner).starts_with(outer).then_some(inner);
    is_inside(a, b).or_else(|| is_inside(b, a))
}
