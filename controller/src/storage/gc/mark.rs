//! The mark phase of garbage collection: follows unencrypted links to find every chunk that a vault's snapshots and
//! journal pages reach. Such a chunk is *live*. A chunk that links to other chunks is a *node*; any other is a *leaf*.

use super::{
    Gc,
    unknown::{RootId, root_name},
    unreadable::{Unreadable, skip_vault_error},
};
use crate::{
    catalog::{
        CatalogView, Queries,
        model::{JournalPage, Vault},
    },
    error::{Error, Result},
    index::Location,
    storage::{
        closure::{IdPrefix, id_prefix},
        link_cache::ReadRoot,
        links::{Caching, LinkReader, NODES_AT_ONCE},
    },
};
use holdfast_core::{ChunkId, ErrorKind, HasKind, IdSet, PackId, SnapshotId, UnixMillis, VaultId, limits};
use holdfast_repo::{Link, RootClear};
use holdfast_store::ObjectName;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// Maximum number of live chunks per vault. At about 8 bytes each, marking needs at most about 600 MiB.
pub(crate) const LIVE_MAX: usize = 64 << 20;

/// Maximum number of duplicated chunks that one run reduces to a single location. Tracking them takes about 60 MiB. Any
/// further duplicates keep all their locations until a later run.
const DUPLICATES_MAX: usize = 200_000;
/// Nodes whose links are held in memory at once: 4 MiB at worst.
const MARK_BATCH_NODES: usize = NODES_AT_ONCE / 4;
/// Root objects that are held in memory at once: 16 MiB at worst.
const MARK_BATCH_ROOTS: usize = 64;

/// The live chunks of one vault. Bounded by [`LIVE_MAX`]; vaults are processed one at a time.
#[derive(Default)]
pub(super) struct LiveSet {
    /// Nodes, by full ID (`IdSet<N>` compares `N + 2` bytes). A collision would leave a whole subtree unmarked, and the
    /// writer of a chunk can choose its ID.
    nodes: IdSet<30>,
    /// All other chunks, by a 9-byte prefix. With ten million IDs, a collision occurs in one of a hundred million
    /// collections.
    leaves: IdSet<7>,
    /// Live chunks that have more than one location.
    duplicated: HashSet<IdPrefix>,
    /// For each damaged pack, the intact packs that hold all its live chunks; `None` if some live chunk has no other
    /// location.
    damaged: HashMap<PackId, Option<BTreeSet<PackId>>>,
    /// The snapshots and pages that have been marked.
    roots: HashSet<SnapshotId>,
    /// Packs registered up to this time are kept, because a page whose root is missing may need any of them.
    pub keep_packs_registered_until: UnixMillis,
    /// The unreadable object with the most recently committed root, if there is any.
    pub unreadable: Option<Unreadable>,
    /// Whether marking continues after an unreadable object. Set only before the plan is made, because the plan
    /// accounts for such objects.
    skips_unreadable: bool,
    /// The packs that a concurrent run has condemned and is about to delete.
    pub condemned: HashSet<PackId>,
    /// The condemned packs that hold a chunk that was marked after the condemnation.
    pub needed: BTreeSet<PackId>,
}

impl LiveSet {
    pub fn has(&self, id: &ChunkId) -> bool {
        self.leaves.has(id) || self.nodes.has(id)
    }

    pub fn is_duplicated(&self, id: &ChunkId) -> bool {
        self.duplicated.contains(&id_prefix(id))
    }

    pub fn is_damaged(&self, pack: PackId) -> bool {
        self.damaged.contains_key(&pack)
    }

    /// The packs that hold all live chunks of a damaged pack, if there are any.
    pub fn replacements_for(&self, pack: PackId) -> Option<&BTreeSet<PackId>> {
        self.damaged.get(&pack)?.as_ref()
    }

    /// Records an unreadable root or node of `owner`, a snapshot or page. Fails unless unreadable objects are being
    /// skipped and the Raft log index of the root's commit is known.
    fn record_unreadable(&mut self, owner: &str, reason: String, committed_index: Option<u64>) -> Result<()> {
        let Some(committed_index) = committed_index.filter(|_| self.skips_unreadable) else {
            return Err(skip_vault_error(owner, &reason));
        };
        if self
            .unreadable
            .as_ref()
            .is_none_or(|known| known.committed_index < committed_index)
        {
            let owner = owner.to_owned();
            self.unreadable = Some(Unreadable {
                owner,
                reason,
                committed_index,
            });
        }
        Ok(())
    }

    /// Updates `needed` and `damaged` from the locations of a live chunk.
    fn record_locations(&mut self, locations: &[Location]) {
        // A copy in another pack may be damaged, so it cannot replace this one.
        let packs = locations.iter().map(|location| location.pack);
        self.needed
            .extend(packs.filter(|pack| self.condemned.contains(pack)));
        if self.damaged.is_empty() {
            return;
        }
        let intact = locations
            .iter()
            .map(|location| location.pack)
            .find(|pack| !self.is_damaged(*pack));
        for location in locations {
            if let Some(replacements) = self.damaged.get_mut(&location.pack) {
                match intact {
                    Some(intact) => replacements.iter_mut().for_each(|packs| {
                        packs.insert(intact);
                    }),
                    None => *replacements = None,
                }
            }
        }
    }
}

impl Gc {
    /// Like [`Self::mark`], but continues after unreadable roots and nodes, and records them in `live`.
    pub(super) async fn mark_readable(
        &self,
        view: &CatalogView,
        vault: VaultId,
        excluded: &HashSet<SnapshotId>,
        live: &mut LiveSet,
    ) -> Result<()> {
        live.skips_unreadable = true;
        let marked = self.mark(view, vault, excluded, live).await;
        live.skips_unreadable = false;
        marked
    }

    /// Marks from all snapshots and pages of a vault, skipping those in `excluded` and those already marked.
    pub(super) async fn mark(
        &self,
        view: &CatalogView,
        vault: VaultId,
        excluded: &HashSet<SnapshotId>,
        live: &mut LiveSet,
    ) -> Result<()> {
        let reader = self.link_reader(vault);
        // Initialise `damaged` only in the first pass. A concurrent run marks several times.
        if live.roots.is_empty() {
            let damaged = view.damaged_packs(Some(vault))?.into_iter();
            live.damaged = damaged.map(|damage| (damage.id, Some(BTreeSet::new()))).collect();
        }
        let mut roots = view.roots_of(vault)?;
        roots.retain(|root| !excluded.contains(&root.id) && !live.roots.contains(&root.id));
        for roots in roots.chunks(MARK_BATCH_ROOTS) {
            let objects = reader.cache().roots(vault, roots).await?;
            prefetch_nodes(&reader, &objects, live).await?;
            for (root, object) in roots.iter().zip(objects) {
                let bytes = match object.bytes {
                    Err(Error::Store(error)) if error.is_outage() => return Err(error.into()),
                    bytes => bytes,
                };
                // During a dry run, a collection may remove the record.
                if root.is_page
                    && let Some(page) = view.journal_page(root.id)?
                {
                    self.mark_page(&reader, &page, bytes, live).await?;
                } else if let Some(snapshot) = view.snapshot(root.id)? {
                    let owner = format!("snapshot {} of {}", snapshot.id, snapshot.source);
                    let committed_index = Some(snapshot.committed_index).filter(|index| *index > 0);
                    self.mark_root(&reader, &owner, bytes, committed_index, live)
                        .await?;
                }
                live.roots.insert(root.id);
            }
        }
        Ok(())
    }

    /// Marks from the vault's roots that are in the store but not in the catalog. Fails if one references a chunk
    /// outside the registered packs: the catalog then lacks packs too, so the vault cannot be collected safely.
    pub(super) async fn mark_unknown(
        &self,
        vault: &Vault,
        unknown: &[RootId],
        live: &mut LiveSet,
    ) -> Result<()> {
        let reader = self.link_reader(vault.id);
        for root in unknown.iter().filter(|root| root.0 == vault.id) {
            let name = root_name(root);
            let bytes = match self.store.get(&name, limits::ROOT_MAX).await {
                // The root was rejected and deleted after it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other?,
            };
            match self
                .mark_root(&reader, name.as_str(), Ok(bytes), None, live)
                .await
            {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    tracing::warn!(%name, %error, "a root that is not in the catalog refers to missing data");
                    return Err(stale_catalog_error(vault, &name));
                }
                other => other?,
            }
        }
        Ok(())
    }

    pub(super) fn link_reader(&self, vault: VaultId) -> LinkReader {
        LinkReader {
            store: Arc::clone(&self.store),
            index: Arc::clone(&self.index),
            vault,
        }
    }

    /// Marks from a recorded journal page, even if its files have been pruned.
    async fn mark_page(
        &self,
        reader: &LinkReader,
        page: &JournalPage,
        root: Result<bytes::Bytes>,
        live: &mut LiveSet,
    ) -> Result<()> {
        let owner = format!("journal page {} of {}", page.id, page.source);
        if root.is_err()
            && self
                .store
                .head(&root_name(&(page.vault, page.id)))
                .await?
                .is_none()
        {
            tracing::warn!(
                whose = owner,
                "the root is missing from the store; earlier packs are retained"
            );
            live.keep_packs_registered_until = live.keep_packs_registered_until.max(page.at);
            return Ok(());
        }
        self.mark_root(reader, &owner, root, None, live).await
    }

    /// Marks every chunk that a root object reaches. `owner` names its snapshot or journal page in error messages.
    async fn mark_root(
        &self,
        reader: &LinkReader,
        owner: &str,
        root: Result<bytes::Bytes>,
        committed_index: Option<u64>,
        live: &mut LiveSet,
    ) -> Result<()> {
        let root = match root.and_then(|bytes| Ok(RootClear::decode(&bytes)?)) {
            Ok(root) => root,
            Err(error) => {
                return live.record_unreadable(
                    owner,
                    format!("its root cannot be read ({error})"),
                    committed_index,
                );
            }
        };
        let mut nodes = self.mark_links(reader, owner, &root.links.0, live).await?;
        while !nodes.is_empty() {
            let batch = nodes.split_off(nodes.len().saturating_sub(MARK_BATCH_NODES));
            // Collect the whole batch's links first, because sorted lookups hit the cache more often.
            let mut child_links = Vec::new();
            for (id, links) in batch.iter().zip(reader.read_links(&batch, Caching::Index).await?) {
                match links {
                    Some(links) => child_links.extend(links),
                    None => live.record_unreadable(
                        owner,
                        format!("its node {id} cannot be read"),
                        committed_index,
                    )?,
                }
            }
            nodes.extend(self.mark_links(reader, owner, &child_links, live).await?);
        }
        Ok(())
    }

    /// Marks the linked chunks, and returns the nodes among them that were not marked before.
    async fn mark_links(
        &self,
        reader: &LinkReader,
        owner: &str,
        links: &[Link],
        live: &mut LiveSet,
    ) -> Result<Vec<ChunkId>> {
        let mut newly_marked: Vec<Link> = links
            .iter()
            .filter(|link| {
                if link.is_node {
                    live.nodes.insert(&link.id)
                } else {
                    live.leaves.insert(&link.id)
                }
            })
            .copied()
            .collect();
        if live.nodes.count() + live.leaves.count() > LIVE_MAX {
            return Err(Error::too_large(format!(
                "a vault has more than {LIVE_MAX} live chunks; this version cannot collect its garbage"
            )));
        }
        newly_marked.sort_unstable();
        let mut nodes = Vec::new();
        for part in newly_marked.chunks(limits::IDS_PER_QUERY) {
            let (vault, ids) = (reader.vault, part.iter().map(|link| link.id).collect::<Vec<_>>());
            let locations = reader
                .index
                .blocking(move |index| index.locate(vault, &ids))
                .await?;
            for (link, mut locations) in part.iter().zip(locations) {
                if locations.is_empty() {
                    locations = self.locate_misindexed(vault, link.id).await?;
                }
                live.record_locations(&locations);
                match locations.len() {
                    0 => {
                        return Err(skip_vault_error(
                            owner,
                            &format!("its chunk {} is not in any pack", link.id),
                        ));
                    }
                    1 => {}
                    _ if live.duplicated.len() >= DUPLICATES_MAX => {}
                    _ => {
                        live.duplicated.insert(id_prefix(&link.id));
                    }
                }
                if link.is_node {
                    nodes.push(link.id);
                }
            }
        }
        Ok(nodes)
    }
}

/// Caches the nodes below the roots that no earlier collection has read. Marking follows one root at a time, and would
/// wait for a round trip at each level of each tree.
async fn prefetch_nodes(reader: &LinkReader, roots: &[ReadRoot], live: &LiveSet) -> Result<()> {
    if !reader.cache().is_enabled() || !reader.index.can_cache() {
        return Ok(());
    }
    let new_roots = roots.iter().filter(|root| !root.was_cached);
    let decoded = new_roots.filter_map(|root| RootClear::decode(root.bytes.as_ref().ok()?).ok());
    let mut links: Vec<Link> = decoded.flat_map(|root| root.links.0).collect();
    let (mut seen, mut nodes) = (HashSet::new(), Vec::new());
    loop {
        links.retain(|link| link.is_node && !live.nodes.has(&link.id) && seen.insert(id_prefix(&link.id)));
        nodes.extend(links.iter().map(|link| link.id));
        if nodes.is_empty() {
            return Ok(());
        }
        let batch = nodes.split_off(nodes.len().saturating_sub(NODES_AT_ONCE));
        let children = reader.read_links(&batch, Caching::Index).await?;
        links = children.into_iter().flatten().flatten().collect();
    }
}

/// The error for a store that is newer than the catalog. Only an operator can decide which of its data is still needed.
fn stale_catalog_error(vault: &Vault, name: &ObjectName) -> Error {
    Error::conflict(format!(
        "the store has {name} of vault {}, but the catalog lacks it and some of its content. If a takeover was \
         interrupted, repeat it to finish the import. Otherwise the controller was probably \
         restored from an older state, or took over an incomplete store. Nothing is deleted from that vault, so \
         `holdfastctl recover` can still restore from it. If that data is no longer needed, run `holdfastctl gc --discard-unknown`",
        vault.name
    ))
}
