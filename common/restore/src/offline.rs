//! Offline restore: reads backups from a store with only the recovery kit, without a controller.
//!
//! The store is not trusted. Keys must be signed by an administrator named in the kit, root objects (*roots*) must
//! carry their vault's MAC, and blobs must match their IDs. Objects that fail these checks are refused and reported.
//!
//! The *inventory* lists what the store should contain, according to the newest catalog backup in it.

mod damage;
mod export;
mod exported;
mod gaps;
mod increments;
mod inventory;
mod lost;
mod refused;
mod search;
mod streams;
mod takeover;

pub use crate::error::cause::Cause;
pub use damage::RecordsDefect;
pub use export::{Export, ExportedKeys, VerifiedExport};
pub use gaps::Gaps;
pub use inventory::{ExportedFindings, SnapshotFindings};
pub use lost::LostSnapshot;
pub use refused::Refused;

use crate::{
    Journal, JournalRoots, RestoreError, Result, Snapshot, StoreSource, StreamTail,
    bounds::SMALL_READS_IN_FLIGHT, read::source::Candidate,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_core::{
    Name, SnapshotId, SourceRef, UnixMillis, VaultId, is_range_entry,
    limits::{KEY_OBJECT_MAX, LIST_PAGE, ROOT_MAX},
};
use holdfast_net::{
    kit::RecoveryKit,
    sealed::{self, SealedKind},
};
use holdfast_repo::{EntryKind, Root, VaultKeys, tail::TailId};
use holdfast_store::{Area, Listed, ObjectKind, ObjectName, Store};
use inventory::Inventory;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

/// A vault whose keys were decrypted with the recovery kit.
pub struct RecoveredVault {
    /// Its newest keys.
    pub keys: Arc<VaultKeys>,
    /// The number of the key object from which those keys came.
    pub number: u32,
    /// The vault's name as signed by an administrator. For keys without a name, it comes from the catalog backup.
    pub name: Option<Name>,
    /// Its key objects.
    pub objects: Vec<Vec<u8>>,
}

/// A snapshot whose root has been authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its vault.
    pub vault: VaultId,
    /// Its source.
    pub source: SourceRef,
    /// The snapshot's number within its source, starting at 1.
    pub sequence: u64,
    /// When the backup began.
    pub started_at: UnixMillis,
    /// When its content was complete.
    pub finished_at: UnixMillis,
    /// Some of the source could not be read.
    pub partial: bool,
    /// The hostname that the host reported; not necessarily UTF-8.
    pub hostname: Vec<u8>,
    /// Paths of its trees.
    pub paths: Vec<Vec<u8>>,
    /// The number of regular files.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The vaults, snapshots and journals of a store, opened with a recovery kit.
pub struct OfflineRepository {
    store: Arc<dyn Store>,
    vaults: BTreeMap<VaultId, RecoveredVault>,
    /// Why a vault's key objects were refused.
    key_failures: HashMap<VaultId, Cause>,
    /// Roots that are listed but have not been read, with their lengths.
    unread_roots: BTreeMap<(VaultId, SnapshotId), u64>,
    /// What the store should contain, according to the newest catalog backup.
    inventory: Option<Inventory>,
    /// Set if the store is an export.
    export: Option<exported::ExportState>,
    /// The hashes of all authenticated root objects.
    root_hashes: HashMap<SnapshotId, [u8; 32]>,
    /// The roots of snapshots.
    roots: BTreeMap<SnapshotId, Root>,
    /// The roots of journal pages.
    pages: BTreeMap<SnapshotId, Root>,
    /// The stream tail that was read most recently.
    tail: Option<(TailId, Arc<StreamTail>)>,
    /// The tails of the generations that follow the journal that was read.
    later_tails: Vec<(TailId, Arc<StreamTail>)>,
    refused: Vec<Refused>,
    /// The unusable files of catalog backups that are newer than the inventory.
    damaged_catalog: Vec<Refused>,
    /// The listing of the packs that a takeover shares between its vaults.
    packs: tokio::sync::OnceCell<Vec<Candidate>>,
}

impl OfflineRepository {
    /// Reads the keys and roots of a store, and checks the stream tails of an export.
    ///
    /// # Errors
    /// Store errors. Forged, damaged or unreadable objects are not errors; see [`Self::refused`].
    pub async fn open(store: Arc<dyn Store>, kit: &RecoveryKit) -> Result<Self> {
        let mut repository = Self::open_keys(store, kit).await?;
        repository.list_roots().await?;
        repository.read_roots(|_, _| true).await?;
        for (id, _) in repository.listed_tails() {
            repository.read_exported_tail(&id).await?;
        }
        Ok(repository)
    }

    /// Reads the keys, the root of one snapshot and its journal's stream tail. The journal has no files until
    /// [`Self::read_journal`] is called.
    pub async fn open_one(store: Arc<dyn Store>, kit: &RecoveryKit, snapshot: SnapshotId) -> Result<Self> {
        let mut repository = Self::open_keys(store, kit).await?;
        repository.list_roots().await?;
        // A version 1 catalog backup, which has no `written_at`, may still list deleted snapshots. All roots are then
        // needed to tell those from missing ones.
        let needs_all = repository
            .inventory
            .as_ref()
            .is_some_and(|inventory| inventory.written_at == 0);
        repository.read_roots(|_, id| needs_all || id == snapshot).await?;
        repository.read_tail_of(snapshot).await?;
        Ok(repository)
    }

    /// Reads the stream tail of a snapshot's journal.
    pub async fn read_tail_of(&mut self, snapshot: SnapshotId) -> Result<()> {
        if let Some(journal) = self.roots.get(&snapshot).map(streams::journal_of)
            // List again, because part of the stream tail may have moved into new pages meanwhile.
            && self.read_tail(journal).await?
        {
            self.list_roots().await?;
        }
        Ok(())
    }

    /// Reads only the keys and the catalog backup.
    pub async fn open_keys(store: Arc<dyn Store>, kit: &RecoveryKit) -> Result<Self> {
        let mut repository = Self {
            store,
            vaults: BTreeMap::new(),
            key_failures: HashMap::new(),
            inventory: None,
            export: None,
            unread_roots: BTreeMap::new(),
            root_hashes: HashMap::new(),
            roots: BTreeMap::new(),
            pages: BTreeMap::new(),
            tail: None,
            later_tails: Vec::new(),
            refused: Vec::new(),
            damaged_catalog: Vec::new(),
            packs: tokio::sync::OnceCell::new(),
        };
        repository.inventory = repository.newest_inventory(kit).await?;
        repository.export = repository.detect_export().await?;
        repository.key_failures = repository.read_keys(kit).await?;
        Ok(repository)
    }

    /// Reads the roots that may be pages of this snapshot's journal.
    pub async fn read_journal(&mut self, snapshot: &Snapshot) -> Result<()> {
        let (clear, mut unrelated) = (&snapshot.root().clear, HashSet::new());
        if let Some(inventory) = &self.inventory {
            unrelated.extend(inventory.snapshots.iter().map(|record| record.id));
            let others = inventory
                .pages
                .iter()
                .filter(|(source, _)| *source != clear.source);
            unrelated.extend(others.flat_map(|(_, pages)| pages).copied());
        }
        self.read_roots(|vault, id| vault == clear.vault && !unrelated.contains(&id))
            .await?;
        self.read_later_tails(&streams::journal_of(snapshot.root())).await
    }

    async fn list_roots(&mut self) -> Result<()> {
        let all = self.list(Area::Roots).await?;
        // Roots that were read or refused after an earlier listing are not read again.
        let refused: HashSet<&str> = self
            .refused
            .iter()
            .map(|refused| refused.object.as_str())
            .collect();
        for listed in all {
            if let Some(ObjectKind::Root(vault, id)) = listed.name.kind()
                && !self.root_hashes.contains_key(&id)
                && !refused.contains(listed.name.as_str())
            {
                self.unread_roots.insert((vault, id), listed.len);
            }
        }
        Ok(())
    }

    async fn read_roots(&mut self, is_wanted: impl Fn(VaultId, SnapshotId) -> bool) -> Result<()> {
        let mut wanted = Vec::new();
        for ((vault, id), len) in self
            .unread_roots
            .extract_if(.., |(vault, id), _| is_wanted(*vault, *id))
        {
            let name = ObjectName::root(&vault, &id);
            match self.vaults.get(&vault) {
                Some(vault) => wanted.push((name, (id, len, Arc::clone(&vault.keys)))),
                None => {
                    let cause = self.key_failures.get(&vault).copied();
                    self.refused
                        .push(Refused::without_key(&name, cause.unwrap_or(Cause::Incomplete)));
                }
            }
        }
        let mut reads = download(Arc::clone(&self.store), wanted, ROOT_MAX);
        while let Some((name, (id, len, keys), bytes)) = reads.next().await {
            let Err(error) = bytes.and_then(|bytes| self.add_root(&bytes, &keys, id)) else {
                continue;
            };
            if error.is_outage() {
                return Err(error);
            }
            let expected = self
                .inventory
                .as_ref()
                .and_then(|inventory| inventory.root_len(id));
            // The root is truncated if it is shorter than the catalog backup records, or empty.
            let is_truncated = len < expected.unwrap_or(1);
            let cause = Cause::of(&error, is_truncated);
            self.refused.push(Refused::new(&name, cause, &error));
        }
        Ok(())
    }

    /// Returns the position of the root `id` among its vault's roots.
    fn rank(&self, vault: VaultId, id: SnapshotId) -> search::Rank {
        let read = self.roots.values().chain(self.pages.values());
        let read_ids = read.map(|root| (root.clear.vault, root.clear.snapshot));
        let (mut rank, mut count) = (0, 0);
        for (root_vault, root_id) in read_ids.chain(self.unread_roots.keys().copied()) {
            if root_vault == vault {
                rank += usize::from(root_id <= id);
                count += 1;
            }
        }
        search::Rank {
            number: rank,
            roots: count,
        }
    }

    /// The snapshots, sorted by source and sequence number.
    pub fn snapshots(&self) -> Vec<RecoveredSnapshot> {
        let mut snapshots: Vec<_> = self.roots.values().map(describe).collect();
        snapshots.sort_by(|a, b| (&a.source, a.sequence, a.id).cmp(&(&b.source, b.sequence, b.id)));
        snapshots
    }

    /// The objects that were refused, with the reasons. Callers should show them, because a healthy store has none.
    pub fn refused(&self) -> &[Refused] {
        &self.refused
    }

    /// The newest files of catalog backups, if they cannot be used and no other file has their records.
    pub fn damaged_catalog(&self) -> &[Refused] {
        match &self.inventory {
            Some(inventory) if !inventory.lacks_changes => &[],
            _ => &self.damaged_catalog,
        }
    }

    /// The root of a snapshot. Sends no request to the store.
    pub fn snapshot_root(&self, id: SnapshotId) -> Result<&Root> {
        let Some(root) = self.roots.get(&id) else {
            let suffix = format!("/{id}");
            let refused = self
                .refused
                .iter()
                .find(|refused| refused.object.ends_with(&suffix));
            return Err(match refused {
                Some(refused) => RestoreError::Refused {
                    object: refused.object.clone(),
                    reason: refused.reason.clone(),
                    kind: refused.kind,
                },
                None => RestoreError::NoSuchSnapshot(id),
            });
        };
        Ok(root)
    }

    /// Opens one snapshot. Pack directories are read later, as its blobs are requested.
    pub async fn snapshot(&self, id: SnapshotId) -> Result<Snapshot> {
        let root = self.snapshot_root(id)?;
        let RecoveredVault { keys, .. } = self
            .vaults
            .get(&root.clear.vault)
            .ok_or(RestoreError::NoSuchSnapshot(id))?;
        let (vault, packs) = (root.clear.vault, StoreSource::list(&*self.store).await?);
        let contents = self
            .inventory
            .as_ref()
            .map_or(&[][..], |inventory| &inventory.contents);
        let packs = search::order(packs, contents, vault, self.rank(vault, id));
        let source = StoreSource::lazy(Arc::clone(&self.store), vault, packs);
        Ok(Snapshot::new(root.clone(), Arc::new(source), Arc::clone(keys)))
    }

    /// The stored journal with which a snapshot is recovered. If a name was archived twice, its first content is used,
    /// as in the catalog.
    pub fn journal(&self, snapshot: &Snapshot) -> Journal {
        let id = streams::journal_of(snapshot.root());
        let open = |id: &TailId| self.journal_with(id, snapshot.reader().clone());
        open(&id).with_successors(self.journals_after(&id).iter().map(open))
    }

    /// When the snapshot's journal first refused a file, because it already had different content under that name. This
    /// is the time of the first page that repeats a name with different content.
    pub fn wal_refused_at(&self, snapshot: &Snapshot) -> Option<UnixMillis> {
        let mut first_content = HashMap::new();
        let first_conflict = self
            .pages_in(&streams::journal_of(snapshot.root()))
            .into_iter()
            .find(|&page| {
                // Each tree of a journal page is an archived file, or a range of a stream, which is skipped here.
                let trees = page.sealed.trees.iter();
                let mut trees = trees.filter(|tree| {
                    !is_range_entry(String::from_utf8_lossy(&tree.path).trim_start_matches('/'))
                });
                trees.any(|tree| {
                    let content = &tree.entry.kind;
                    *first_content.entry(&tree.path).or_insert(content) != content
                })
            });
        first_conflict.map(|page| page.clear.finished_at)
    }

    async fn list(&self, area: Area) -> Result<Vec<Listed>> {
        let mut all: Vec<Listed> = Vec::new();
        loop {
            let page = self
                .store
                .list(area, all.last().map(|listed| &listed.name), LIST_PAGE)
                .await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Loads the keys of all vaults from the catalog backup and from the key objects. Returns, by vault, why key
    /// objects were refused.
    async fn read_keys(&mut self, kit: &RecoveryKit) -> Result<HashMap<VaultId, Cause>> {
        let vault_contents = self.inventory.iter().flat_map(|inventory| &inventory.contents);
        let in_catalog: HashMap<_, _> = vault_contents
            .map(|content| (content.vault, content.key_objects.clone()))
            .collect();
        for (vault, objects) in &in_catalog {
            for object in objects {
                // Ignore failures: key objects from before a takeover are encrypted for another kit.
                let _ = self.add_key_object(object, *vault, kit);
            }
        }
        let mut causes = HashMap::new();
        let listed = self.list(Area::Keys).await?;
        // No controller repairs the key objects of an export, so a missing one shows that the copy is incomplete.
        if self.is_export() {
            let expected = in_catalog.keys().map(|vault| ObjectName::key(vault, 0));
            let missing = expected.filter(|name| listed.iter().all(|listed| listed.name != *name));
            self.refused.extend(missing.map(|name| Refused::missing(&name)));
        }
        let objects = listed.into_iter().filter_map(|listed| match listed.name.kind()? {
            ObjectKind::Key(vault, _) => Some((listed.name, vault)),
            _ => None,
        });
        let mut reads = download(Arc::clone(&self.store), objects.collect(), KEY_OBJECT_MAX);
        while let Some((name, vault, bytes)) = reads.next().await {
            let (bytes, outcome) = match bytes {
                Ok(bytes) => (bytes.to_vec(), self.add_key_object(&bytes, vault, kit)),
                Err(error) if error.is_outage() => return Err(error),
                Err(error) => (Vec::new(), Err(error)),
            };
            let Err(error) = outcome else { continue };
            let objects_in_catalog = in_catalog.get(&vault).map_or(&[][..], Vec::as_slice);
            // The kit cannot open this object, but the catalog backup lists it and the vault has usable keys. So it is
            // not refused.
            if objects_in_catalog.contains(&bytes)
                && let Some(opened) = self.vaults.get_mut(&vault)
            {
                opened.objects.push(bytes);
                continue;
            }
            let cause = match sealed::signer(&bytes, vault) {
                // The object is intact and signed, so it belongs to another kit.
                Some(_) => Cause::OtherKit,
                None => {
                    let is_truncated = bytes.is_empty()
                        || objects_in_catalog.iter().any(|object| object.starts_with(&bytes));
                    Cause::of(&error, is_truncated)
                }
            };
            causes.insert(vault, cause);
            self.refused.push(Refused::new(&name, cause, &error));
        }
        Ok(causes)
    }

    /// Opens one key object, and uses its keys unless the vault already has newer ones.
    fn add_key_object(&mut self, bytes: &[u8], vault: VaultId, kit: &RecoveryKit) -> Result<()> {
        let trusted = kit.trusted_signers()?;
        let (header, plain) = sealed::open(bytes, &kit.recovery_key, &trusted, vault, SealedKind::VaultKeys)?;
        let keys = VaultKeys::decode(&plain)?;
        if keys.vault() != vault {
            return Err(RestoreError::Invalid("it holds the keys of another vault"));
        }
        let signed_name = sealed::newest_keys(&[bytes], &trusted, vault).and_then(|(_, name, _)| name);
        let name = signed_name.or_else(|| self.inventory.as_ref()?.vault_name(vault));
        let keys = Arc::new(keys);
        let recovered = self.vaults.entry(vault).or_insert_with(|| RecoveredVault {
            keys: Arc::clone(&keys),
            number: 0,
            name: None,
            objects: Vec::new(),
        });
        if (recovered.keys.current_epoch(), recovered.number) <= (keys.current_epoch(), header.number) {
            (recovered.keys, recovered.number, recovered.name) = (keys, header.number, name);
        }
        if !recovered.objects.iter().any(|object| object == bytes) {
            recovered.objects.push(bytes.to_vec());
        }
        Ok(())
    }

    /// Authenticates a root object, and records it as a snapshot or as a journal page.
    fn add_root(&mut self, bytes: &[u8], keys: &VaultKeys, snapshot: SnapshotId) -> Result<()> {
        let root = Root::open(bytes, keys)?;
        if root.clear.snapshot != snapshot {
            return Err(RestoreError::Invalid("it is the root of another snapshot"));
        }
        self.root_hashes.insert(snapshot, Root::hash(bytes));
        if root.clear.is_journal {
            self.pages.insert(snapshot, root);
        } else {
            self.roots.insert(snapshot, root);
        }
        Ok(())
    }
}

/// Reads small objects concurrently, and yields them in order, each with the caller's value `T`.
fn download<T: Send + 'static>(
    store: Arc<dyn Store>,
    objects: Vec<(ObjectName, T)>,
    max: usize,
) -> BoxStream<'static, (ObjectName, T, Result<Bytes>)> {
    let reads = stream::iter(objects).map(move |(name, tag)| {
        let store = Arc::clone(&store);
        async move {
            let bytes = store.get(&name, max).await;
            (name, tag, bytes.map_err(RestoreError::from))
        }
    });
    reads.buffered(SMALL_READS_IN_FLIGHT).boxed()
}

/// Serves the roots of journal pages that have already been read.
struct LoadedPages(BTreeMap<SnapshotId, Root>);

#[async_trait]
impl JournalRoots for LoadedPages {
    async fn root(&self, page: SnapshotId) -> Result<Root> {
        self.0
            .get(&page)
            .cloned()
            .ok_or(RestoreError::NoSuchSnapshot(page))
    }
}

fn describe(root: &Root) -> RecoveredSnapshot {
    let (clear, sealed) = (&root.clear, &root.sealed);
    let counts = |f: fn(&EntryKind) -> u64| sealed.trees.iter().map(|tree| f(&tree.entry.kind)).sum();
    RecoveredSnapshot {
        id: clear.snapshot,
        vault: clear.vault,
        source: clear.source.clone(),
        sequence: clear.sequence,
        started_at: clear.started_at,
        finished_at: clear.finished_at,
        partial: clear.partial,
        hostname: sealed.hostname.clone(),
        paths: sealed.trees.iter().map(|tree| tree.path.clone()).collect(),
        files: counts(|kind| match kind {
            EntryKind::Dir { files, .. } => *files,
            EntryKind::File { .. } => 1,
            _ => 0,
        }),
        bytes: counts(|kind| match kind {
            EntryKind::Dir { bytes, .. } => *bytes,
            EntryKind::File { size, .. } => *size,
            _ => 0,
        }),
    }
}
