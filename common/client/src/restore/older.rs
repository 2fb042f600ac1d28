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
use holdfast_core::{ErrorKind, HasKind as _, Result, SnapshotId, SourceRef, UnixMillis};
use holdfast_job::gap::Cause;
use holdfast_restore::{
    OfflineRepository, Snapshot,
    latest::{LatestRule, Scope, selection::gaps::Gaps},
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
    /// Those of `paths` that the selected snapshot does not have.
    pub absent: Vec<String>,
    pub source: SourceRef,
    pub snapshot: SnapshotId,
    pub finished_at: UnixMillis,
    pub defect: Defect,
}

/// What is wrong with an item in the selected snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    Lost,
    /// Some of its files could not be read. The older version supplies only those.
    Unreadable,
    /// It is damaged or torn.
    Damaged,
    /// A test found it corrupt, and the previous snapshot has it intact, so no better version can exist.
    JustCorrupted,
}

/// An item whose last intact copy is in the snapshot `copy`.
struct Candidate {
    item: String,
    copy: SnapshotId,
    defect: Defect,
}

/// Returns none unless the request is for a file source, and names no snapshot and no pattern.
pub async fn older_versions(cluster: &Cluster, request: &RestoreRequest) -> Result<Vec<OlderVersion>> {
    let mut request = request.clone();
    let Some(wanted) = plain_paths(&request.scope) else {
        return Ok(Vec::new());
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

    let mut lost_items = Vec::new();
    for lost in losses::lacking_items(newest).filter(|lost| request.scope.covers(&lost.path)) {
        match lost.last_copy {
            Some(copy) if losses::has_other_items(newest, &request.scope) => {
                lost_items.push((lost.path.clone(), copy));
            }
            // The selection itself then returns to an older snapshot.
            _ => return Ok(Vec::new()),
        }
    }
    let is_older = |row: &&SnapshotRow| row.is_visible() && row.sequence < newest.sequence;
    let previous = all.iter().find(is_older).map(|row| row.id);
    let gaps = gaps::within(&source, newest.id, &all, &request.scope);
    let candidates = candidates(lost_items, gaps, previous);
    if candidates.is_empty() || cluster.context.keys(newest.vault)?.is_none() {
        return Ok(Vec::new());
    }

    let opener = Opener::new(cluster).await?;
    // The restore itself reports a snapshot that cannot be opened.
    let Ok(selected) = opener.open(newest).await else {
        return Ok(Vec::new());
    };
    let mut versions = Vec::new();
    for candidate in candidates {
        if let Some(row) = find(candidate.copy)
            && let Ok(copy) = opener.open(row).await
        {
            versions.extend(
                candidate
                    .find_in(&copy, &selected, row.finished_millis, &wanted)
                    .await,
            );
        }
    }
    Ok(versions)
}

/// Like [`older_versions`], for the selected snapshot of a file source in a store.
pub async fn older_versions_in_store(
    repository: &OfflineRepository,
    selected: &Snapshot,
    scope: &Scope,
) -> Vec<OlderVersion> {
    let Some(wanted) = plain_paths(scope) else {
        return Vec::new();
    };
    let root = &selected.root().clear;
    let losses = repository.losses_within(selected, scope).into_iter();
    let lost_items = losses.filter_map(|loss| Some((loss.path.clone(), loss.last_copy?)));
    let (all, _) = repository.select(&root.source, UnixMillis::MAX, LatestRule::Files.rule());
    let previous = all.into_iter().skip_while(|id| *id != root.snapshot).nth(1);
    let gaps = repository.gaps_within(selected, scope);
    let mut versions = Vec::new();
    for candidate in candidates(lost_items.collect(), gaps, previous) {
        // The catalog backup is unsigned, so it could name a snapshot of another source.
        if let Ok(copy) = repository.snapshot(candidate.copy).await
            && copy.root().clear.source == root.source
        {
            let finished_at = copy.root().clear.finished_at;
            versions.extend(candidate.find_in(&copy, selected, finished_at, &wanted).await);
        }
    }
    versions
}

/// `lost_items` has the last copy of each lost item. `previous` is the snapshot before the selected one.
fn candidates(
    lost_items: Vec<(String, SnapshotId)>,
    gaps: Gaps,
    previous: Option<SnapshotId>,
) -> Vec<Candidate> {
    let mut found =
        Vec::from_iter((lost_items.into_iter()).map(|(item, copy)| (item, Some(copy), Defect::Lost)));
    for open in gaps.open {
        let is_recent = open.found_in == gaps.snapshot && open.last_intact == previous;
        let defect = match open.gap.cause {
            Cause::Unreadable => Defect::Unreadable,
            Cause::Corrupt if is_recent => Defect::JustCorrupted,
            _ => Defect::Damaged,
        };
        if found.iter().all(|(item, ..)| *item != open.gap.item) {
            found.push((open.gap.item, open.last_intact, defect));
        }
    }
    (found.into_iter())
        .filter_map(|(item, copy, defect)| {
            Some(Candidate {
                item,
                copy: copy?,
                defect,
            })
        })
        .filter(|candidate| is_plain_path(&candidate.item))
        .take(VERSIONS_MAX)
        .collect()
}

impl Candidate {
    /// Returns `None` if `copy` has none of the `wanted` parts of the item, which may have been created later.
    async fn find_in(
        self,
        copy: &Snapshot,
        selected: &Snapshot,
        finished_at: UnixMillis,
        wanted: &[String],
    ) -> Option<OlderVersion> {
        let mut paths = Vec::new();
        let mut absent = Vec::new();
        for path in wanted {
            if let Some(path) = overlap(path, &self.item)
                && copy.lookup(path.as_bytes()).await.is_ok()
            {
                paths.push(path.to_owned());
                let found = selected.lookup(path.as_bytes()).await;
                if found.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                    absent.push(path.to_owned());
                }
            }
        }
        (!paths.is_empty()).then(|| OlderVersion {
            item: self.item,
            paths,
            absent,
            source: copy.root().clear.source.clone(),
            snapshot: self.copy,
            finished_at,
            defect: self.defect,
        })
    }
}

/// The paths that a scope selects, unless it has a pattern.
fn plain_paths(scope: &Scope) -> Option<Vec<String>> {
    match scope {
        Scope::All => Some(vec!["/".to_owned()]),
        Scope::Paths(paths) if paths.iter().all(|path| is_plain_path(path)) => Some(paths.clone()),
        _ => None,
    }
}

fn is_plain_path(path: &str) -> bool {
    path.starts_with('/') && !is_pattern(path.as_bytes())
}

/// The inner of two paths, if one contains the other.
fn overlap<'p>(a: &'p str, b: &'p str) -> Option<&'p str> {
    let is_inside = |inner: &'p str, outer: &str| Path::new(inner).starts_with(outer).then_some(inner);
    is_inside(a, b).or_else(|| is_inside(b, a))
}
