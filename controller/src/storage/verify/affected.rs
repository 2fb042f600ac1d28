//! Finds the snapshots that damage affects: those that reference a lost blob that has no other copy.

use super::{AFFECTED_MAX, Verify, packs::DamagedPack};
use crate::{
    catalog::{CatalogView, Queries, model::SnapshotState, paged},
    error::Result,
    storage::{
        links::{LinkReader, NODES_AT_ONCE},
        objects::root_object,
    },
};
use holdfast_core::{ChunkId, IdSet, PackId, SnapshotId, VaultId, limits};
use holdfast_repo::{Link, RootClear};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// Maximum number of damaged packs per run that are traced to snapshots. Any others are reported without snapshots.
const TRACED_PACKS_MAX: usize = 256;
/// Maximum number of lost blobs per run that are tracked individually. Beyond that, a damaged pack counts as entirely
/// lost.
const TRACED_BLOBS_MAX: usize = 100_000;
/// Maximum number of snapshots that are walked, newest first, to find affected ones.
const WALKED_SNAPSHOTS_MAX: usize = 200;

/// The damage found in one verification run.
pub(super) struct DamageTracer<'a> {
    verify: &'a Verify,
    view: &'a CatalogView,
    packs: Vec<(DamagedPack, BTreeSet<SnapshotId>)>,
    /// The total number of lost blobs listed in `packs`.
    lost_blob_count: usize,
}

/// The losses in one vault: each lost chunk with the packs that lost it, and the packs that are entirely lost. Packs
/// are given by their index in `DamageTracer::packs`.
#[derive(Default)]
struct VaultLosses {
    chunks: HashMap<ChunkId, Vec<usize>>,
    packs: HashMap<PackId, usize>,
}

impl<'a> DamageTracer<'a> {
    pub fn new(verify: &'a Verify, view: &'a CatalogView) -> Self {
        Self {
            verify,
            view,
            packs: Vec::new(),
            lost_blob_count: 0,
        }
    }

    pub fn add(&mut self, mut found: DamagedPack) {
        found
            .lost
            .take_if(|lost| self.lost_blob_count + lost.len() > TRACED_BLOBS_MAX);
        if let Some(lost) = &mut found.lost {
            lost.shrink_to_fit();
            self.lost_blob_count += lost.len();
        }
        self.packs.push((found, BTreeSet::new()));
    }

    /// Returns all damaged packs with the snapshots that they affect, within the tracing limits.
    pub async fn find_affected(mut self) -> Result<Vec<(DamagedPack, BTreeSet<SnapshotId>)>> {
        let mut vaults: HashMap<VaultId, VaultLosses> = HashMap::new();
        for (number, (found, _)) in self.packs.iter().enumerate().take(TRACED_PACKS_MAX) {
            let lost = vaults.entry(found.pack.vault).or_default();
            match &found.lost {
                Some(entries) => {
                    for entry in entries {
                        lost.chunks.entry(entry.id).or_default().push(number);
                    }
                }
                None => {
                    lost.packs.insert(found.pack.id, number);
                }
            }
        }
        for (vault, lost) in vaults {
            if !lost.chunks.is_empty() || !lost.packs.is_empty() {
                self.trace(vault, &lost).await?;
            }
        }
        Ok(self.packs)
    }

    async fn trace(&mut self, vault: VaultId, lost: &VaultLosses) -> Result<()> {
        let reader = LinkReader {
            store: Arc::clone(&self.verify.store),
            index: Arc::clone(&self.verify.index),
            vault,
        };
        let mut walked = 0;
        for snapshot in paged(|after, limit| self.view.snapshots(after, limit)) {
            let snapshot = &snapshot?;
            if snapshot.vault != vault || snapshot.state != SnapshotState::Visible {
                continue;
            }
            walked += 1;
            if walked > WALKED_SNAPSHOTS_MAX || self.packs.iter().all(|(_, s)| s.len() >= AFFECTED_MAX) {
                return Ok(());
            }
            // An unreadable root is reported as a separate finding.
            let Ok(bytes) = root_object(&*self.verify.store, snapshot).await else {
                continue;
            };
            let Ok(root) = RootClear::decode(&bytes) else {
                continue;
            };
            for number in walk(&reader, lost, root.links.0).await? {
                self.packs[number].1.insert(snapshot.id);
            }
        }
        Ok(())
    }
}

/// Returns the indexes of the damaged packs that any blob reachable from these links needs.
async fn walk(reader: &LinkReader, lost: &VaultLosses, links: Vec<Link>) -> Result<BTreeSet<usize>> {
    // Only tree nodes are remembered, so a data chunk that occurs twice is looked up twice.
    let mut seen = IdSet::<14>::default();
    let mut needed = BTreeSet::new();
    let mut nodes: Vec<ChunkId> = Vec::new();
    let mut links = links;
    loop {
        links.retain(|link| !link.is_node || seen.insert(&link.id));
        links.sort_unstable();
        links.dedup();
        for part in links.chunks(limits::IDS_PER_QUERY) {
            let (vault, ids) = (reader.vault, part.iter().map(|link| link.id).collect::<Vec<_>>());
            let locations = reader
                .index
                .blocking(move |index| index.locate(vault, &ids))
                .await?;
            for (link, locations) in part.iter().zip(locations) {
                let empty = Vec::new();
                let damaged_packs = lost.chunks.get(&link.id).unwrap_or(&empty);
                let lost_packs: Vec<usize> = locations
                    .iter()
                    .filter_map(|location| lost.packs.get(&location.pack).copied())
                    .collect();
                // A chunk is lost only if none of its locations is intact.
                if !locations.is_empty() && damaged_packs.len() + lost_packs.len() >= locations.len() {
                    needed.extend(damaged_packs.iter().chain(&lost_packs));
                }
            }
        }
        nodes.extend(links.iter().filter(|link| link.is_node).map(|link| link.id));
        let batch = nodes.split_off(nodes.len().saturating_sub(NODES_AT_ONCE));
        if batch.is_empty() {
            return Ok(needed);
        }
        links = reader
            .links(&batch)
            .await?
            .into_iter()
            .flatten()
            .flatten()
            .collect();
    }
}
