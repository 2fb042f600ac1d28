//! Attributes stored bytes to sources, and computes how many a deletion frees.
//!
//! The snapshots and journal pages of a vault, its *roots*, are walked in a chosen order. Each chunk is *charged* to the
//! first root that reaches it. The charges therefore add up to the live data, and deleting the last roots of the order
//! frees exactly their charges.

use super::Gc;
use crate::{
    blocking::blocking,
    catalog::{CatalogView, Queries as _, RootSummary},
    error::{Error, Result},
    storage::links::{Caching, LinkReader, NODES_AT_ONCE},
};
use holdfast_core::{ChunkId, SnapshotId, SourceRef, VaultId, limits};
use holdfast_repo::{Link, RootClear};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

/// Maximum number of chunks in a measured vault. Their table then takes about 550 MiB.
const CHUNKS_MAX: usize = 28_000_000;
/// Root objects that are held in memory at once: 16 MiB at worst.
const ROOTS_AT_ONCE: usize = 64;
/// The period of [`SourceUsage::recent_bytes`].
const RECENT_MS: u64 = 7 * 24 * 3600 * 1000;
/// Replaces the number of a chunk's root once a second source has reached the chunk.
const SHARED: u32 = u32::MAX;

/// The stored bytes of a source. Data that several sources use is counted for the one that has retained it longest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SourceUsage {
    pub snapshot_bytes: u64,
    pub journal_bytes: u64,
    /// The data that only deleted snapshots use.
    pub deleted_bytes: u64,
    /// The part of the snapshots and the journal that was added within [`RECENT_MS`].
    pub recent_bytes: u64,
    /// The data that no other source uses.
    pub exclusive_bytes: u64,
}

impl SourceUsage {
    pub fn total_bytes(&self) -> u64 {
        self.snapshot_bytes + self.journal_bytes + self.deleted_bytes
    }
}

impl Gc {
    /// Measures the sources that have data in `vaults`.
    pub(crate) async fn usage(&self, vaults: &[VaultId]) -> Result<BTreeMap<SourceRef, SourceUsage>> {
        let recent_from = self.catalog.now().saturating_sub(RECENT_MS);
        let mut sources = BTreeMap::<SourceRef, SourceUsage>::new();
        for &vault in vaults {
            let view = self.catalog.view();
            let roots = blocking(move || {
                let mut summaries = view.roots_of(vault)?;
                summaries.sort_by_key(|root| (root.deleted_at > 0, root.at));
                with_sources(&view, summaries)
            })
            .await?;
            let charges = self.charge(vault, &roots).await?;
            for (Root { summary, source }, charge) in roots.into_iter().zip(charges) {
                let usage = sources.entry(source).or_default();
                usage.exclusive_bytes += charge.bytes - charge.shared_bytes;
                if summary.deleted_at > 0 {
                    usage.deleted_bytes += charge.bytes;
                    continue;
                }
                if summary.is_page {
                    usage.journal_bytes += charge.bytes;
                } else {
                    usage.snapshot_bytes += charge.bytes;
                }
                if summary.at >= recent_from {
                    usage.recent_bytes += charge.bytes;
                }
            }
        }
        Ok(sources)
    }

    /// The bytes that become garbage if the snapshots and journal pages in `expiring` are removed, by source. Snapshots
    /// that are already deleted are assumed to be removed first.
    pub(crate) async fn freed_bytes(
        &self,
        expiring: HashSet<SnapshotId>,
    ) -> Result<BTreeMap<SourceRef, u64>> {
        if expiring.is_empty() {
            return Ok(BTreeMap::new());
        }
        let expiring = Arc::new(expiring);
        let mut freed = BTreeMap::<SourceRef, u64>::new();
        for vault in self.catalog.view().vaults_with_roots()? {
            let view = self.catalog.view();
            let ids = Arc::clone(&expiring);
            let roots = blocking(move || {
                let mut summaries = view.roots_of(vault)?;
                summaries.retain(|root| root.deleted_at == 0);
                if !summaries.iter().any(|root| ids.contains(&root.id)) {
                    return Ok(Vec::new());
                }
                summaries.sort_by_key(|root| (ids.contains(&root.id), root.at));
                with_sources(&view, summaries)
            })
            .await?;
            let charges = self.charge(vault, &roots).await?;
            for (root, charge) in roots.into_iter().zip(charges) {
                if expiring.contains(&root.summary.id) {
                    *freed.entry(root.source).or_default() += charge.bytes;
                }
            }
        }
        Ok(freed)
    }

    /// Walks the roots in order, and returns the charge of each.
    async fn charge(&self, vault: VaultId, roots: &[Root]) -> Result<Vec<Charge>> {
        if roots.is_empty() {
            return Ok(Vec::new());
        }
        let _measuring = self.measuring.lock().await;
        let reader = self.link_reader(vault);
        let mut ledger = Ledger {
            roots,
            chunks: HashMap::new(),
            charges: vec![Charge::default(); roots.len()],
        };
        let mut number = 0;
        for batch in roots.chunks(ROOTS_AT_ONCE) {
            let summaries: Vec<RootSummary> = batch.iter().map(|root| root.summary).collect();
            let objects = reader.cache().roots(vault, &summaries).await?;
            for object in objects {
                let decoded = object.bytes.and_then(|bytes| Ok(RootClear::decode(&bytes)?));
                let is_readable = match decoded {
                    Ok(clear) => ledger.walk(&reader, number, clear.links.0).await?,
                    Err(Error::Store(error)) if error.is_outage() => return Err(error.into()),
                    Err(_) => false,
                };
                if !is_readable {
                    require_known_loss(&self.catalog.view(), &roots[number])?;
                }
                number += 1;
            }
        }
        Ok(ledger.charges)
    }
}

/// A snapshot or a journal page.
struct Root {
    summary: RootSummary,
    source: SourceRef,
}

/// The chunks that a root was the first to reach.
#[derive(Clone, Copy, Default)]
struct Charge {
    bytes: u64,
    /// The part that another source uses too.
    shared_bytes: u64,
}

struct Chunk {
    /// The number of the root to which it is charged, or [`SHARED`].
    root: u32,
    /// Its stored length; 0 if it is lost.
    len: u32,
}

/// The state of the walk through one vault.
struct Ledger<'r> {
    roots: &'r [Root],
    /// By the first bytes of the ID. A collision only makes a size too small.
    chunks: HashMap<u64, Chunk>,
    /// One for each root.
    charges: Vec<Charge>,
}

impl Ledger<'_> {
    /// Follows the links of the root with this number. Returns whether every stored node was readable.
    ///
    /// A node is read at most twice per vault: when it is charged, and when it turns out to be shared.
    async fn walk(&mut self, reader: &LinkReader, number: usize, mut links: Vec<Link>) -> Result<bool> {
        let mut nodes = Vec::new();
        let mut is_readable = true;
        loop {
            links.sort_unstable();
            links.dedup();
            links.retain(|link| !self.revisit(number, link, &mut nodes));
            if self.chunks.len() + links.len() > CHUNKS_MAX {
                return Err(Error::too_large(format!(
                    "a vault has more than {CHUNKS_MAX} chunks; this version cannot measure it"
                )));
            }
            for part in links.chunks(limits::IDS_PER_QUERY) {
                let vault = reader.vault;
                let ids: Vec<ChunkId> = part.iter().map(|link| link.id).collect();
                let locating = reader.index.blocking(move |index| index.locate(vault, &ids));
                let located = locating.await?;
                for (link, locations) in part.iter().zip(located) {
                    // Further copies of a chunk are garbage.
                    let len = locations.first().map_or(0, |location| location.len);
                    let root = u32::try_from(number).unwrap_or(SHARED);
                    self.chunks.insert(key_of(link), Chunk { root, len });
                    self.charges[number].bytes += u64::from(len);
                    if link.is_node && len > 0 {
                        nodes.push(link.id);
                    }
                }
            }
            if nodes.is_empty() {
                return Ok(is_readable);
            }
            let batch = nodes.split_off(nodes.len().saturating_sub(NODES_AT_ONCE));
            let children = reader.read_links(&batch, Caching::Index).await?;
            is_readable &= children.iter().all(Option::is_some);
            links = children.into_iter().flatten().flatten().collect();
        }
    }

    /// Returns whether the chunk is already charged. If it is charged to another source, it becomes shared, and a node is
    /// added to `nodes` because its children are shared too.
    fn revisit(&mut self, number: usize, link: &Link, nodes: &mut Vec<ChunkId>) -> bool {
        let Some(chunk) = self.chunks.get_mut(&key_of(link)) else {
            return false;
        };
        let first = chunk.root as usize;
        if chunk.root != SHARED && self.roots[first].source != self.roots[number].source {
            chunk.root = SHARED;
            self.charges[first].shared_bytes += u64::from(chunk.len);
            if link.is_node && chunk.len > 0 {
                nodes.push(link.id);
            }
        }
        true
    }
}

fn key_of(link: &Link) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&link.id.0[..8]);
    u64::from_be_bytes(prefix)
}

/// Adds the source of each root, and omits the roots that have just been removed.
fn with_sources(view: &CatalogView, summaries: Vec<RootSummary>) -> Result<Vec<Root>> {
    let mut roots = Vec::new();
    for summary in summaries {
        roots.extend(source_of(view, &summary)?.map(|source| Root { summary, source }));
    }
    Ok(roots)
}

fn source_of(view: &CatalogView, root: &RootSummary) -> Result<Option<SourceRef>> {
    Ok(if root.is_page {
        view.journal_page(root.id)?.map(|page| page.source)
    } else {
        view.snapshot(root.id)?.map(|snapshot| snapshot.source)
    })
}

/// Fails for an unreadable root, unless its loss is recorded or a collection has removed it meanwhile.
fn require_known_loss(view: &CatalogView, root: &Root) -> Result<()> {
    let Root { summary, source } = root;
    if source_of(view, summary)?.is_none() || view.root_damage(source, summary.id)?.is_some() {
        return Ok(());
    }
    Err(Error::corrupt(
        format!("{source}@{}", summary.id),
        "it cannot be read, so its vault cannot be measured; run `holdfastctl verify`",
    ))
}
