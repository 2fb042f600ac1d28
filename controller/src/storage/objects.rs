//! Describes packs and roots by their catalog records, which are enough to tell an intact copy from a damaged one. Also
//! reads, writes and lists them in stores.

use crate::{
    blocking::blocking,
    catalog::{
        CatalogView, Queries, keys,
        model::{JournalPage, Pack, RootDamage, Snapshot, Watermark},
        paged,
    },
    error::{Error, Result},
};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_core::{PackId, SnapshotId, UnixMillis, VaultId, limits};
use holdfast_repo::{
    Root,
    pack::{HEADER_LEN, pack_vault},
};
use holdfast_store::{Area, Listed, ObjectKind, ObjectName, ReadMode, Store, StoreError};
use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Weak},
};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The packs and roots of a store, with their lengths.
pub(crate) type Inventory = HashMap<ObjectKind, u64>;

/// A pack, or the root of a snapshot or journal page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Object {
    pub kind: ObjectKind,
    pub vault: VaultId,
    pub len: u64,
    pub hash: [u8; 32],
    /// When the catalog recorded it.
    pub at: UnixMillis,
    /// For a pack, the index of the Raft log entry that registered it; `None` for a root object.
    pub index: Option<u64>,
}

/// The content that a store has under an object's name.
pub(crate) enum Content {
    Intact(Bytes),
    /// The bytes are empty if the object is missing or unreadable.
    Damaged(Bytes),
}

impl From<Pack> for Object {
    fn from(pack: Pack) -> Self {
        Self {
            kind: ObjectKind::Pack(pack.id),
            vault: pack.vault,
            len: pack.len,
            hash: pack.id.0,
            at: pack.registered_at,
            index: Some(pack.registered_index),
        }
    }
}

impl From<Snapshot> for Object {
    fn from(record: Snapshot) -> Self {
        Self::root(
            record.vault,
            record.id,
            record.root_len,
            record.root_hash,
            record.finished_at,
        )
    }
}

impl From<JournalPage> for Object {
    fn from(record: JournalPage) -> Self {
        Self::root(
            record.vault,
            record.id,
            record.root_len,
            record.root_hash,
            record.at,
        )
    }
}

impl Object {
    /// Whether this is a pack rather than a root object.
    pub fn is_pack(&self) -> bool {
        matches!(self.kind, ObjectKind::Pack(_))
    }

    fn root(vault: VaultId, id: SnapshotId, len: u64, hash: [u8; 32], at: UnixMillis) -> Self {
        Self {
            kind: ObjectKind::Root(vault, id),
            vault,
            len,
            hash,
            at,
            index: None,
        }
    }

    /// Looks up an object. Returns `None` if it is not in the catalog.
    pub fn find(view: &CatalogView, kind: ObjectKind) -> Result<Option<Self>> {
        let found = match kind {
            ObjectKind::Pack(id) => view.pack(id)?.map(Self::from),
            ObjectKind::Root(_, id) => match view.snapshot(id)? {
                Some(snapshot) => Some(snapshot.into()),
                None => view.journal_page(id)?.map(Self::from),
            },
            ObjectKind::Key(..) | ObjectKind::Catalog(_) | ObjectKind::Audit(_) => None,
        };
        Ok(found.filter(|found| found.kind == kind))
    }

    pub fn name(&self) -> ObjectName {
        self.kind.into()
    }

    pub fn is_in(&self, inventory: &Inventory) -> bool {
        inventory.get(&self.kind) == Some(&self.len)
    }

    /// Whether a secondary store's watermark covers the object: packs are compared by log index, and roots by time.
    pub fn is_below(&self, mark: &Watermark) -> bool {
        self.index
            .map_or(self.at < mark.time, |index| index <= mark.index)
    }

    pub fn is_intact(&self, bytes: &[u8]) -> bool {
        match self.kind {
            // A pack ends with the hash of all preceding bytes, which is its ID.
            ObjectKind::Pack(_) => bytes
                .split_last_chunk::<32>()
                .is_some_and(|(body, end)| *end == self.hash && *blake3::hash(body).as_bytes() == self.hash),
            _ => Root::hash(bytes) == self.hash,
        }
    }

    /// Reads and verifies the object. Fails if the whole store is unavailable. If the store is available but cannot
    /// return this object, the object counts as damaged, because a restore could not read it either.
    pub async fn read(self, store: &dyn Store) -> Result<Content> {
        self.judge(store.get(&self.name(), limits::PACK_MAX).await).await
    }

    /// Like [`Self::read`], for the outcome of the caller's own read.
    pub async fn judge(self, read: Result<Bytes, StoreError>) -> Result<Content> {
        let bytes = empty_if_lost(read)?;
        blocking(move || {
            Ok(if self.is_intact(&bytes) {
                Content::Intact(bytes)
            } else {
                Content::Damaged(bytes)
            })
        })
        .await
    }
}

/// Maps the failure to read one object to empty bytes, which pass no check. An outage remains an error, because it
/// shows nothing about the object.
pub(crate) fn empty_if_lost(read: Result<Bytes, StoreError>) -> Result<Bytes> {
    match read {
        Err(error) if error.is_outage() => Err(error.into()),
        read => Ok(read.unwrap_or_default()),
    }
}

/// The packs and root objects of which the catalog records that no store has an intact copy.
pub(crate) fn recorded_as_lost(view: &CatalogView) -> Result<HashSet<ObjectKind>> {
    let packs = view.damaged_packs(None)?.into_iter();
    let roots = view.all::<RootDamage>(&[keys::ROOT_DAMAGE])?.into_iter();
    let roots = roots.filter(|damage| damage.lost.is_root());
    Ok((packs.map(|damage| ObjectKind::Pack(damage.id)))
        .chain(roots.map(|damage| ObjectKind::Root(damage.vault, damage.id)))
        .collect())
}

/// The vault in a pack's header; `None` if that cannot be read.
pub(crate) async fn vault_of(store: &dyn Store, pack: PackId) -> Option<VaultId> {
    let header = store.get_range(&ObjectName::pack(&pack), 0, HEADER_LEN).await;
    pack_vault(&header.ok()?).ok()
}

/// Writes an object, replacing any existing one of that name.
pub(crate) async fn write(store: &dyn Store, kind: ObjectKind, bytes: Bytes) -> Result<()> {
    let mut upload = store.begin_upload().await?;
    upload.write(bytes).await?;
    Ok(upload.replace(&kind.into()).await?)
}

/// Lists one area of a store in name order, one page at a time.
pub(crate) struct Listing<'a> {
    store: &'a dyn Store,
    area: Area,
    after: Option<ObjectName>,
}

impl<'a> Listing<'a> {
    pub fn new(store: &'a dyn Store, area: Area) -> Self {
        Self {
            store,
            area,
            after: None,
        }
    }

    /// Reads the next page; `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Listed>>> {
        let after = self.after.as_ref();
        let page = self.store.list(self.area, after, limits::LIST_PAGE).await?;
        let Some(last) = page.last() else { return Ok(None) };
        self.after = Some(last.name.clone());
        Ok(Some(page))
    }
}

/// A listing that takes eight bytes per object, and shows only whether an object is listed with the right length.
#[derive(Default)]
pub(crate) struct Presence {
    hasher: RandomState,
    /// Sorted.
    hashes: Vec<u64>,
}

impl Presence {
    pub async fn list(store: &dyn Store, areas: &[Area]) -> Result<Self> {
        let Self { hasher, mut hashes } = Self::default();
        for area in areas {
            let mut listing = Listing::new(store, *area);
            while let Some(page) = listing.next_page().await? {
                hashes.extend(
                    page.iter()
                        .filter_map(|listed| Some(hasher.hash_one((listed.name.kind()?, listed.len)))),
                );
            }
        }
        hashes.sort_unstable();
        Ok(Self { hasher, hashes })
    }

    /// Lists the roots and the packs.
    pub async fn list_all(store: &dyn Store) -> Result<Self> {
        Self::list(store, &[Area::Roots, Area::Packs]).await
    }

    pub fn has(&self, object: &Object) -> bool {
        self.hashes
            .binary_search(&self.hasher.hash_one((object.kind, object.len)))
            .is_ok()
    }
}

/// The number of small reads that one task sends to a store concurrently.
pub(crate) fn reads_at_once(store: &dyn Store) -> usize {
    ReadMode::of(store, false).concurrency()
}

pub(crate) async fn list(store: &dyn Store) -> Result<Inventory> {
    Ok(list_with_archived(store).await?.0)
}

/// Lists a store's packs and roots, and also returns those that are in an archive tier.
pub(crate) async fn list_with_archived(store: &dyn Store) -> Result<(Inventory, HashSet<ObjectKind>)> {
    let (mut inventory, mut archived) = (Inventory::new(), HashSet::new());
    for area in [Area::Roots, Area::Packs] {
        let mut listing = Listing::new(store, area);
        while let Some(page) = listing.next_page().await? {
            archived.extend(
                page.iter()
                    .filter(|listed| listed.is_archived)
                    .filter_map(|listed| listed.name.kind()),
            );
            inventory.extend(
                page.iter()
                    .filter_map(|listed| Some((listed.name.kind()?, listed.len))),
            );
        }
    }
    Ok((inventory, archived))
}

/// The newest root of each vault for which the catalog has neither a record nor a tombstone.
pub(crate) fn newest_unknown(
    view: &CatalogView,
    inventory: &Inventory,
) -> Result<HashMap<VaultId, SnapshotId>> {
    let mut newest = HashMap::new();
    for kind in inventory.keys() {
        if let ObjectKind::Root(vault, id) = kind
            && newest.get(vault) < Some(id)
            && Object::find(view, *kind)?.is_none()
            && view.root_forgotten_at(*id)?.is_none()
        {
            newest.insert(*vault, *id);
        }
    }
    Ok(newest)
}

/// Returns the catalog's roots that match `filter`.
pub(crate) fn roots(view: &CatalogView, filter: impl Fn(&Object) -> bool) -> Result<Vec<Object>> {
    let mut roots = Vec::new();
    for vault in view.vaults_with_roots()? {
        let summaries = view.roots_of(vault)?.into_iter();
        roots.extend(
            summaries
                .map(|root| Object::root(vault, root.id, root.len, root.hash, root.at))
                .filter(&filter),
        );
    }
    Ok(roots)
}

/// Returns the vault's packs that were registered after log index `after` and match `filter`, newest first.
pub(crate) fn packs(
    view: &CatalogView,
    vault: VaultId,
    after: u64,
    filter: impl Fn(&Object) -> bool,
) -> Result<Vec<Object>> {
    let mut packs = paged(|after, limit| view.packs_of(vault, after, limit))
        .after(Some(keys::pack(vault, after, u32::MAX)))
        .select(matching(filter))?;
    packs.reverse();
    Ok(packs)
}

/// Returns all the catalog's objects that match `filter`, packs first.
pub(crate) fn all(view: &CatalogView, filter: impl Fn(&Object) -> bool) -> Result<Vec<Object>> {
    let mut all = paged(|after, limit| view.packs(after, limit)).select(matching(&filter))?;
    all.extend(roots(view, filter)?);
    Ok(all)
}

/// Returns a function that converts a record to an object, and keeps the object only if it matches `filter`.
fn matching<T: Into<Object>>(filter: impl Fn(&Object) -> bool) -> impl Fn(T) -> Option<Object> {
    move |record| {
        let object: Object = record.into();
        filter(&object).then_some(object)
    }
}

/// In-memory locks that let only one task at a time work on an object.
#[derive(Default)]
pub(crate) struct Locks(parking_lot::Mutex<HashMap<ObjectKind, Weak<Mutex<()>>>>);

impl Locks {
    pub async fn lock(&self, object: &Object) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks
                .get(&object.kind)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            locks.insert(object.kind, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

/// Reads root objects concurrently without checking them, and yields each in order with the caller's value.
pub(crate) fn read_roots<'a, T: Send + 'a>(
    store: &'a dyn Store,
    roots: Vec<((VaultId, SnapshotId), T)>,
) -> BoxStream<'a, (T, Result<Bytes, StoreError>)> {
    let reads = stream::iter(roots).map(move |((vault, id), value)| async move {
        (
            value,
            store.get(&ObjectName::root(&vault, &id), limits::ROOT_MAX).await,
        )
    });
    reads.buffered(reads_at_once(store)).boxed()
}

/// A snapshot's root object, checked against the catalog.
pub(crate) async fn root_object(store: &dyn Store, snapshot: &Snapshot) -> Result<Bytes> {
    read_root(store, &snapshot.vault, snapshot.id, snapshot.root_hash).await
}

/// A journal page's root object, checked against the catalog.
pub(crate) async fn page_object(store: &dyn Store, page: &JournalPage) -> Result<Bytes> {
    read_root(store, &page.vault, page.id, page.root_hash).await
}

pub(super) async fn read_root(
    store: &dyn Store,
    vault: &VaultId,
    id: SnapshotId,
    hash: [u8; 32],
) -> Result<Bytes> {
    let name = ObjectName::root(vault, &id);
    let bytes = store.get(&name, limits::ROOT_MAX).await?;
    if Root::hash(&bytes) != hash {
        return Err(Error::corrupt(
            name.as_str(),
            "its hash differs from the one in the catalog; restore it from another site",
        ));
    }
    Ok(bytes)
}
