//! Marking: every chunk that a snapshot of a vault reaches, by the links in the clear.

use super::{
    Gc,
    unknown::{RootId, name},
    unreadable::{Unreadable, stop},
};
use crate::{
    catalog::{
        CatalogView, Queries,
        model::{JournalPage, Snapshot, Vault},
    },
    error::{Error, Result},
    index::Location,
    storage::{
        links::{LinkReader, NODES_AT_ONCE},
        objects::{page_object, root_object},
    },
};
use holdfast_core::{ChunkId, ErrorKind, HasKind, IdSet, PackId, SnapshotId, UnixMillis, VaultId, limits};
use holdfast_repo::{Link, RootClear};
use holdfast_store::ObjectName;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// Most live chunks of one vault that are marked: some 8 bytes each, so at most about 600 MiB while a collection runs.
const LIVE_MAX: usize = 64 << 20;

/// Most chunks with several places of which one run keeps a single place: about 15 MiB. Of further ones all places stay for now.
const REPEATED_MAX: usize = 200_000;
/// Nodes whose links are held at once: 4 MiB at worst.
const NODES_MARKED: usize = NODES_AT_ONCE / 4;

/// The first half of an id.
type Half = [u8; 16];

fn half(id: &ChunkId) -> Half {
    let mut half = [0; 16];
    half.copy_from_slice(&id.0[..16]);
    half
}

/// What is live in one vault. Bounded by [`LIVE_MAX`]; vaults are taken one after the other.
#[derive(Default)]
pub(super) struct Live {
    /// Nodes, whole: a node that counted for another one would take all below it along, and who makes an id chooses it.
    nodes: IdSet<30>,
    /// All else by nine bytes: of ten million ids two share them in one of a hundred million collections.
    leaves: IdSet<7>,
    /// Those with more than one place.
    repeated: HashSet<Half>,
    /// Damaged packs, each with packs that hold all that is live in it; none where there is no other place for some of that.
    damaged: HashMap<PackId, Option<BTreeSet<PackId>>>,
    /// Snapshots and pages that were marked from.
    roots: HashSet<SnapshotId>,
    /// Packs that were there by then stay: a page whose root is gone may need any of them.
    pub kept_until: UnixMillis,
    pub unreadable: Option<Unreadable>,
    /// Marking continues after an unreadable object. Set only before the plan is made, which allows for it.
    skips_unreadable: bool,
    /// Packs that are condemned, and those among them that alone hold something which was reached since.
    pub condemned: HashSet<PackId>,
    pub needed: BTreeSet<PackId>,
}

impl Live {
    pub fn has(&self, id: &ChunkId) -> bool {
        self.leaves.has(id) || self.nodes.has(id)
    }

    pub fn is_repeated(&self, id: &ChunkId) -> bool {
        self.repeated.contains(&half(id))
    }

    pub fn is_damaged(&self, pack: PackId) -> bool {
        self.damaged.contains_key(&pack)
    }

    /// Packs that hold all that is live in a damaged one, if there are any.
    pub fn instead_of(&self, pack: PackId) -> Option<&BTreeSet<PackId>> {
        self.damaged.get(&pack)?.as_ref()
    }

    /// Notes an unreadable object below a root, or fails if the index of the root's commit is unknown.
    fn note_unreadable(&mut self, whose: &str, why: String, committed_index: Option<u64>) -> Result<()> {
        let Some(committed_index) = committed_index.filter(|_| self.skips_unreadable) else {
            return Err(stop(whose, &why));
        };
        if self
            .unreadable
            .as_ref()
            .is_none_or(|known| known.committed_index < committed_index)
        {
            let whose = whose.to_owned();
            self.unreadable = Some(Unreadable {
                whose,
                why,
                committed_index,
            });
        }
        Ok(())
    }

    /// Takes note of where a live chunk lies.
    fn note_places(&mut self, places: &[Location]) {
        let is_condemned = |place: &Location| self.condemned.contains(&place.pack);
        if !self.condemned.is_empty() && places.iter().all(is_condemned) {
            self.needed.extend(places.iter().map(|place| place.pack));
        }
        if self.damaged.is_empty() {
            return;
        }
        let good = places
            .iter()
            .map(|place| place.pack)
            .find(|pack| !self.is_damaged(*pack));
        for place in places {
            if let Some(instead) = self.damaged.get_mut(&place.pack) {
                match good {
                    Some(good) => instead.iter_mut().for_each(|packs| {
                        packs.insert(good);
                    }),
                    None => *instead = None,
                }
            }
        }
    }
}

/// Of a live chunk that lies in several packs, byte for byte the same, one place is enough: the newest.
/// (A collection that was interrupted after copying leaves such pairs; keeping the copy ends it.)
#[derive(Default)]
pub(super) struct Copies(HashMap<(Half, [u8; 16]), u32>);

impl Copies {
    /// Notes that pack number `pack` holds this blob; returns the pack that held it before.
    pub fn claim(&mut self, id: &ChunkId, check: [u8; 16], pack: u32) -> Option<u32> {
        self.0.insert((half(id), check), pack)
    }

    /// Whether the place in that pack is the one that counts.
    pub fn is_kept(&self, id: &ChunkId, check: [u8; 16], pack: u32) -> bool {
        self.0.get(&(half(id), check)).is_none_or(|kept| *kept == pack)
    }
}

impl Gc {
    /// As [`Self::mark`], but continues after unreadable roots and nodes, and notes them in `live`.
    pub(super) async fn mark_readable(
        &self,
        view: &CatalogView,
        vault: VaultId,
        without: &HashSet<SnapshotId>,
        live: &mut Live,
    ) -> Result<()> {
        live.skips_unreadable = true;
        let marked = self.mark(view, vault, without, live).await;
        live.skips_unreadable = false;
        marked
    }

    /// Marks from all snapshots and pages of a vault but `without`, and those that were marked from before.
    pub(super) async fn mark(
        &self,
        view: &CatalogView,
        vault: VaultId,
        without: &HashSet<SnapshotId>,
        live: &mut Live,
    ) -> Result<()> {
        let reader = self.link_reader(vault);
        if live.roots.is_empty() {
            let damaged = view.damaged_packs(Some(vault))?.into_iter();
            live.damaged = damaged.map(|damage| (damage.id, Some(BTreeSet::new()))).collect();
        }
        let mut after = None;
        loop {
            let page = view.snapshots(after.as_deref(), limits::LIST_PAGE)?;
            for snapshot in page
                .items
                .iter()
                .filter(|s| s.vault == vault && !without.contains(&s.id))
            {
                if !live.roots.contains(&snapshot.id) {
                    self.mark_snapshot(&reader, snapshot, live).await?;
                    live.roots.insert(snapshot.id);
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        self.mark_journals(view, &reader, live).await
    }

    /// Marks from roots of a vault that only the store knows. Where one of them leads to what is in no registered pack, the
    /// catalog lacks packs too: then nothing can be said of the vault.
    pub(super) async fn mark_unknown(
        &self,
        vault: &Vault,
        unknown: &[RootId],
        live: &mut Live,
    ) -> Result<()> {
        let reader = self.link_reader(vault.id);
        for root in unknown.iter().filter(|root| root.0 == vault.id) {
            let name = name(root);
            let bytes = match self.store.get(&name, limits::ROOT_MAX).await {
                // It was being refused when it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other?,
            };
            match self
                .mark_root(&reader, name.as_str(), Ok(bytes), None, live)
                .await
            {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    tracing::warn!(%name, %error, "a root that is not in the catalog refers to missing data");
                    return Err(older_than_its_store(vault, &name));
                }
                other => other?,
            }
        }
        Ok(())
    }

    fn link_reader(&self, vault: VaultId) -> LinkReader {
        LinkReader {
            store: Arc::clone(&self.store),
            index: Arc::clone(&self.index),
            vault,
        }
    }

    async fn mark_snapshot(&self, reader: &LinkReader, snapshot: &Snapshot, live: &mut Live) -> Result<()> {
        let whose = format!("snapshot {} of {}", snapshot.id, snapshot.source);
        let root = root_object(&*self.store, snapshot).await;
        let committed_index = Some(snapshot.committed_index).filter(|index| *index > 0);
        self.mark_root(reader, &whose, root, committed_index, live).await
    }

    /// Every page of a journal is kept, whatever became of its files.
    async fn mark_journals(&self, view: &CatalogView, reader: &LinkReader, live: &mut Live) -> Result<()> {
        let mut after = None;
        loop {
            let pages = view.journal_pages(after.as_deref(), limits::LIST_PAGE)?;
            for page in pages.items.iter().filter(|page| page.vault == reader.vault) {
                let JournalPage { id, source, .. } = page;
                if live.roots.contains(id) {
                    continue;
                }
                let whose = format!("journal page {id} of {source}");
                if self.store.head(&name(&(page.vault, *id))).await?.is_none() {
                    tracing::warn!(
                        whose,
                        "the root is missing from the store; earlier packs are retained"
                    );
                    live.kept_until = live.kept_until.max(page.at);
                    live.roots.insert(*id);
                    continue;
                }
                let root = page_object(&*self.store, page).await;
                self.mark_root(reader, &whose, root, None, live).await?;
                live.roots.insert(*id);
            }
            after = pages.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn mark_root(
        &self,
        reader: &LinkReader,
        whose: &str,
        root: Result<bytes::Bytes>,
        committed_index: Option<u64>,
        live: &mut Live,
    ) -> Result<()> {
        let root = match root.and_then(|bytes| Ok(RootClear::decode(&bytes)?)) {
            Ok(root) => root,
            Err(error) => {
                return live.note_unreadable(
                    whose,
                    format!("its root cannot be read ({error})"),
                    committed_index,
                );
            }
        };
        let mut nodes = self.mark_links(reader, whose, &root.links.0, live).await?;
        while !nodes.is_empty() {
            let batch = nodes.split_off(nodes.len().saturating_sub(NODES_MARKED));
            // Together: sorted look-ups find their neighbours in the cache.
            let mut below = Vec::new();
            for (id, links) in batch.iter().zip(reader.links(&batch).await?) {
                match links {
                    Some(links) => below.extend(links),
                    None => {
                        live.note_unreadable(whose, format!("its node {id} cannot be read"), committed_index)?
                    }
                }
            }
            nodes.extend(self.mark_links(reader, whose, &below, live).await?);
        }
        Ok(())
    }

    /// Marks these; returns the nodes among them that were not marked before.
    async fn mark_links(
        &self,
        reader: &LinkReader,
        whose: &str,
        links: &[Link],
        live: &mut Live,
    ) -> Result<Vec<ChunkId>> {
        let mut new: Vec<Link> = links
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
            return Err(Error::refused(
                ErrorKind::TooLarge,
                format!(
                    "a vault has more than {LIVE_MAX} live chunks; this version cannot collect its garbage"
                ),
            ));
        }
        new.sort_unstable();
        let mut nodes = Vec::new();
        for part in new.chunks(limits::IDS_PER_QUERY) {
            let (vault, ids) = (reader.vault, part.iter().map(|link| link.id).collect::<Vec<_>>());
            let places = reader
                .index
                .blocking(move |index| index.locate(vault, &ids))
                .await?;
            for (link, places) in part.iter().zip(places) {
                live.note_places(&places);
                match places.len() {
                    0 => return Err(stop(whose, &format!("its chunk {} is not in any pack", link.id))),
                    1 => {}
                    _ if live.repeated.len() >= REPEATED_MAX => {}
                    _ => {
                        live.repeated.insert(half(&link.id));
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

/// What is told when the store is ahead of the catalog: only an operator knows what of it is still needed.
fn older_than_its_store(vault: &Vault, name: &ObjectName) -> Error {
    Error::refused(
        ErrorKind::Conflict,
        format!(
            "the store has {name} of vault {}, but the catalog lacks it and some of its content. If a takeover was \
             interrupted, repeat it to finish the import. Otherwise the controller was probably \
             restored from an older state, or took over an incomplete store. Nothing is deleted from that vault, so \
             `holdfastctl recover` can still restore from it. If that data is no longer needed, run `holdfastctl gc --discard-unknown`",
            vault.name
        ),
    )
}
