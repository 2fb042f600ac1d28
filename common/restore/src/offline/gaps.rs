//! Finds the objects that a store lacks, for example after an incomplete copy.
//!
//! The catalog backup lists the root objects and packs that should exist. A root's tree is walked only if those lists
//! cannot show that it is complete: if its vault lacks a listed pack, or if the root is newer than the catalog backup.

use super::{OfflineRepository, Refused, search, streams::journal_of};
use crate::{
    BlobSource as _, Result, Snapshot, StoreSource, bounds::NODES_PER_FETCH, read::source::Candidate,
};
use holdfast_core::{IdSet, SnapshotId, SourceRef, UnixMillis};
use holdfast_net::catalog_copy::pack_mark;
use holdfast_repo::{BlobHeader, Root};
use holdfast_store::{Area, ObjectKind, ObjectName};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// The data that a store should contain but does not.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Gaps {
    /// The store has no catalog backup that lists which backups should exist.
    pub lacks_catalog: bool,
    /// The snapshots whose root is missing, each with its finish time.
    pub missing: Vec<(SourceRef, SnapshotId, UnixMillis)>,
    /// Snapshots that lack some of their content.
    pub incomplete: BTreeSet<SnapshotId>,
    /// For each source, the number of journal pages that are missing or incomplete.
    pub pages: BTreeMap<SourceRef, u64>,
    /// Packs that the storage service refuses to return. Snapshots and pages that need them count as incomplete.
    pub unreadable: Vec<Refused>,
}

impl OfflineRepository {
    /// When the newest catalog backup was written, if known.
    pub fn catalog_time(&self) -> Option<UnixMillis> {
        self.inventory
            .as_ref()
            .map(|inventory| inventory.written_at)
            .filter(|at| *at > 0)
    }

    /// When the store was written, if it is an export.
    pub fn export_time(&self) -> Option<UnixMillis> {
        let inventory = self.inventory.as_ref()?;
        inventory.is_export.then_some(inventory.written_at)
    }

    /// The cluster's generation in the newest catalog backup.
    pub fn catalog_generation(&self) -> Option<u64> {
        Some(self.inventory.as_ref()?.meta.as_ref()?.generation)
    }

    /// Reports the missing roots, and the lost tails of an export among those that were read. Reads no object.
    pub fn missing_roots(&self) -> Gaps {
        let mut gaps = Gaps::default();
        let Some(inventory) = &self.inventory else {
            gaps.lacks_catalog = self.is_export() || !self.root_hashes.is_empty();
            return gaps;
        };
        // These roots exist in the store, but were refused or not read.
        let unopened: HashSet<SnapshotId> = self
            .refused
            .iter()
            .filter_map(|refused| refused.object.rsplit('/').next()?.parse().ok())
            .chain(self.unread_roots.keys().map(|(_, id)| *id))
            .collect();
        let is_absent = |id: &SnapshotId| !self.root_hashes.contains_key(id) && !unopened.contains(id);
        for record in inventory
            .snapshots
            .iter()
            .filter(|record| record.deleted_at == 0 && is_absent(&record.id))
        {
            // Version 1 catalog backups (`written_at` is 0) were not rewritten after a deletion. With one of those, an
            // absent snapshot counts as deleted if its source has a newer one.
            let is_newer =
                |root: &Root| root.clear.source == record.source && root.clear.sequence > record.sequence;
            if inventory.written_at > 0 || !self.roots.values().any(is_newer) {
                gaps.missing
                    .push((record.source.clone(), record.id, record.finished_at));
            }
        }
        for (source, pages) in &inventory.pages {
            if let count @ 1.. = pages.iter().filter(|id| is_absent(id)).count() {
                gaps.pages.insert(source.clone(), count as u64);
            }
        }
        for id in self.export.iter().flat_map(|export| &export.lost_tails) {
            *gaps.pages.entry(id.source.clone()).or_default() += 1;
        }
        gaps
    }

    /// Refuses the journal pages after a snapshot whose content is missing, so that a replay treats them like missing
    /// pages. That includes the `continuations` generations that continue its journal. Reads no pack unless the vault
    /// lacks one that the catalog backup lists.
    pub async fn refuse_incomplete_pages(&mut self, snapshot: &Snapshot, continuations: usize) -> Result<()> {
        let journal = journal_of(snapshot.root());
        let packs = StoreSource::list(&*self.store).await?;
        let stored: HashSet<u64> = packs.iter().map(|pack| pack_mark(&pack.id, pack.len)).collect();
        let contents = self
            .inventory
            .as_ref()
            .map_or(&[][..], |inventory| &inventory.contents);
        let lacks_pack = contents.iter().any(|content| {
            content.vault == journal.vault && content.packs.iter().any(|mark| !stored.contains(mark))
        });
        if !lacks_pack {
            return Ok(());
        }
        let packs = search::order(packs, contents, journal.vault, search::Rank::NEWEST);
        let source = StoreSource::lazy(Arc::clone(&self.store), journal.vault, packs);
        let mut complete_nodes = IdSet::default();
        let mut incomplete = Vec::new();
        let later = self.journals_after(&journal);
        let generations = std::iter::once(&journal).chain(later.iter().take(continuations));
        let pages = Vec::from_iter(generations.flat_map(|id| self.pages_in(id)));
        for page in pages {
            let is_later = page.clear.snapshot > snapshot.root().clear.snapshot;
            if is_later && !is_complete(&source, page, &mut complete_nodes).await? {
                incomplete.push(page.clear.snapshot);
            }
        }
        for id in incomplete {
            self.pages.remove(&id);
            self.refused.push(Refused {
                reason: "some of its content is missing".into(),
                ..Refused::missing(&ObjectName::root(&journal.vault, &id))
            });
        }
        Ok(())
    }

    /// Reports all missing roots and content. Content is only checked for existence, not read.
    pub async fn gaps(&self) -> Result<Gaps> {
        let mut gaps = self.missing_roots();
        // List the stored packs, keyed by the fingerprint (`pack_mark`) by which a catalog backup refers to them.
        let (mut unassigned_packs, mut archived_packs) = (HashMap::new(), HashSet::new());
        for listed in self.list(Area::Packs).await? {
            if let Some(ObjectKind::Pack(id)) = listed.name.kind() {
                unassigned_packs.insert(
                    pack_mark(&id, listed.len),
                    Candidate {
                        id,
                        len: listed.len,
                        vault: None,
                    },
                );
                if listed.is_archived {
                    archived_packs.insert(id);
                }
            }
        }
        // Without a catalog backup, an empty store cannot be told from a copy that was interrupted at its start.
        gaps.lacks_catalog = self.inventory.is_none();

        // Assign the stored packs to vaults. Those that remain unassigned are unknown to the catalog backup and may
        // belong to any vault.
        let (mut roots_in_catalog, mut packs_by_vault, mut complete_vaults) =
            (HashSet::new(), HashMap::new(), HashSet::new());
        if let Some(inventory) = &self.inventory {
            roots_in_catalog.extend(inventory.snapshots.iter().map(|record| record.id));
            roots_in_catalog.extend(inventory.pages.iter().flat_map(|(_, pages)| pages).copied());
            for content in &inventory.contents {
                let present: Vec<_> = content
                    .packs
                    .iter()
                    .filter_map(|mark| unassigned_packs.remove(mark))
                    .map(|pack| Candidate {
                        vault: Some(content.vault),
                        ..pack
                    })
                    .collect();
                // A pack in an archive storage class may or may not be readable at the moment. Only reading it shows
                // that, so its vault is walked.
                let is_online = present.iter().all(|pack| !archived_packs.contains(&pack.id));
                if is_online && present.len() == content.packs.len() {
                    complete_vaults.insert(content.vault);
                }
                packs_by_vault.insert(content.vault, present);
            }
        }

        // Walk the trees that the catalog backup's lists cannot show to be complete.
        let mut unreadable = BTreeMap::new();
        for vault in self.vaults.keys() {
            let needs_walk = |root: &&Root| {
                root.clear.vault == *vault
                    && !(complete_vaults.contains(vault) && roots_in_catalog.contains(&root.clear.snapshot))
            };
            let roots: Vec<&Root> = self
                .roots
                .values()
                .chain(self.pages.values())
                .filter(needs_walk)
                .collect();
            if roots.is_empty() {
                continue;
            }
            let mut candidates = packs_by_vault.remove(vault).unwrap_or_default();
            candidates.extend(unassigned_packs.values().copied());
            let source = StoreSource::lazy(Arc::clone(&self.store), *vault, candidates);
            let mut complete_nodes = IdSet::default();
            for root in roots {
                if is_complete(&source, root, &mut complete_nodes).await? {
                    continue;
                }
                if root.clear.is_journal {
                    *gaps.pages.entry(root.clear.source.clone()).or_default() += 1;
                } else {
                    gaps.incomplete.insert(root.clear.snapshot);
                }
            }
            unreadable.extend(source.unreadable());
        }
        let refused = |(id, reason)| Refused::by_service(&ObjectName::pack(&id), reason);
        gaps.unreadable = unreadable.into_iter().map(refused).collect();
        Ok(gaps)
    }
}

/// Whether every blob reachable from a root is stored. If so, its nodes are added to `complete_nodes`, so that their
/// subtrees are not checked again.
async fn is_complete(source: &StoreSource, root: &Root, complete_nodes: &mut IdSet<14>) -> Result<bool> {
    let (mut seen, mut nodes) = (HashSet::new(), Vec::new());
    let mut links = root.clear.links.0.clone();
    while !links.is_empty() || !nodes.is_empty() {
        for link in links.drain(..) {
            if !source.has(&link.id).await? {
                return Ok(false);
            }
            if link.is_node && !complete_nodes.has(&link.id) && seen.insert(link.id) {
                nodes.push(link.id);
            }
        }
        let batch = nodes.split_off(nodes.len().saturating_sub(NODES_PER_FETCH));
        for fetched in source.fetch(&batch).await? {
            let Some(header) = fetched.and_then(|(blob, _)| BlobHeader::decode(&blob).ok()) else {
                return Ok(false);
            };
            links.extend(header.links.0);
        }
    }
    for id in &seen {
        complete_nodes.insert(id);
    }
    Ok(true)
}
