//! Recovery without controllers: a store and the recovery kit give everything back.
//!
//! The store is not trusted: keys count only with the signature of an admin whom the kit names, roots
//! only with the MAC of their vault, blobs only by their ids. What fails is refused and reported.

mod gaps;
mod inventory;
mod refused;
mod takeover;

pub use gaps::Gaps;
pub use refused::{Cause, Refused};

use crate::{Journal, JournalFile, JournalRoots, RestoreError, Result, Snapshot, StoreSource};
use async_trait::async_trait;
use holdfast_core::{
    Name, SnapshotId, SourceRef, UnixMillis, VaultId,
    limits::{KEY_OBJECT_MAX, LIST_PAGE, ROOT_MAX},
};
use holdfast_net::{
    kit::RecoveryKit,
    sealed::{self, SealedKind},
};
use holdfast_postgres::Generation;
use holdfast_repo::{EntryKind, Root, VaultKeys};
use holdfast_store::{Area, Listed, ObjectKind, ObjectName, Store};
use inventory::Inventory;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

/// A vault whose keys the kit opened.
pub struct RecoveredVault {
    /// Its newest keys.
    pub keys: Arc<VaultKeys>,
    /// Their number.
    pub number: u32,
    /// Its name as an admin signed it; of keys without one, as the copy of the catalog has it.
    pub name: Option<Name>,
    /// Its key objects.
    pub objects: Vec<Vec<u8>>,
}

/// A snapshot whose root is genuine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its vault.
    pub vault: VaultId,
    /// Its source.
    pub source: SourceRef,
    /// 1, 2, 3 … of this source.
    pub sequence: u64,
    /// When the run began.
    pub started_at: UnixMillis,
    /// When its content was complete.
    pub finished_at: UnixMillis,
    /// Some of the source could not be read.
    pub partial: bool,
    /// The host's name for itself; bytes, not UTF-8.
    pub hostname: Vec<u8>,
    /// Paths of its trees.
    pub paths: Vec<Vec<u8>>,
    /// Regular files.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// What a store and a recovery kit give.
pub struct Recovery {
    store: Arc<dyn Store>,
    vaults: BTreeMap<VaultId, RecoveredVault>,
    /// What the newest copy of the catalog says should be there.
    inventory: Option<Inventory>,
    /// Of all genuine root objects.
    hashes: HashMap<SnapshotId, [u8; 32]>,
    roots: BTreeMap<SnapshotId, Root>,
    /// Pages of journals.
    pages: BTreeMap<SnapshotId, Root>,
    refused: Vec<Refused>,
}

impl Recovery {
    /// Reads the keys and roots of a store.
    ///
    /// # Errors
    /// Those of the store. What is forged or damaged in it is no error here; see [`Self::refused`].
    pub async fn open(store: Arc<dyn Store>, kit: &RecoveryKit) -> Result<Self> {
        let mut this = Self {
            store,
            vaults: BTreeMap::new(),
            inventory: None,
            hashes: HashMap::new(),
            roots: BTreeMap::new(),
            pages: BTreeMap::new(),
            refused: Vec::new(),
        };
        this.inventory = this.newest_inventory(kit).await?;
        let causes = this.read_keys(kit).await?;
        for listed in this.list(Area::Roots).await? {
            let Some(ObjectKind::Root(vault, snapshot)) = listed.name.kind() else {
                continue;
            };
            let Some(keys) = this.vaults.get(&vault).map(|vault| Arc::clone(&vault.keys)) else {
                let cause = causes.get(&vault).copied().unwrap_or(Cause::Incomplete);
                this.refused.push(Refused::without_key(&listed.name, cause));
                continue;
            };
            if let Err(error) = this.root(&listed.name, &keys, snapshot).await {
                if error.is_outage() {
                    return Err(error);
                }
                let len = this
                    .inventory
                    .as_ref()
                    .and_then(|inventory| inventory.root_len(snapshot));
                let cause = Cause::of(&error, listed.len < len.unwrap_or(1));
                this.refused.push(Refused::new(&listed.name, cause, &error));
            }
        }
        Ok(this)
    }

    /// Snapshots by source and sequence.
    #[must_use]
    pub fn snapshots(&self) -> Vec<RecoveredSnapshot> {
        let mut snapshots: Vec<_> = self.roots.values().map(describe).collect();
        snapshots.sort_by(|a, b| (&a.source, a.sequence, a.id).cmp(&(&b.source, b.sequence, b.id)));
        snapshots
    }

    /// What was refused, and why. Show it: nothing in an honest and healthy store is refused.
    #[must_use]
    pub fn refused(&self) -> &[Refused] {
        &self.refused
    }

    /// Opens one snapshot; reads the directories of its vault's packs.
    ///
    /// # Errors
    /// `NotFound`; when its root was refused, the reason; those of the store.
    pub async fn snapshot(&self, id: SnapshotId) -> Result<Snapshot> {
        let Some(root) = self.roots.get(&id) else {
            let suffix = format!("/{id}");
            return Err(
                match self
                    .refused
                    .iter()
                    .find(|refused| refused.object.ends_with(&suffix))
                {
                    Some(refused) => RestoreError::Refused {
                        object: refused.object.clone(),
                        reason: refused.reason.clone(),
                        kind: refused.kind,
                    },
                    None => RestoreError::NoSuchSnapshot(id),
                },
            );
        };
        let RecoveredVault { keys, .. } = self
            .vaults
            .get(&root.clear.vault)
            .ok_or(RestoreError::NoSuchSnapshot(id))?;
        let source = StoreSource::open(Arc::clone(&self.store), root.clear.vault).await?;
        Ok(Snapshot::new(root.clone(), Arc::new(source), Arc::clone(keys)))
    }

    /// What the store holds of the journal that a snapshot recovers through. Of a name that came twice the
    /// first content counts, as in the catalog.
    #[must_use]
    pub fn journal(&self, snapshot: &Snapshot) -> Journal {
        let (source, reader) = (&snapshot.root().clear.source, snapshot.reader().clone());
        let pages = self.pages_of(snapshot);
        let mut files = BTreeMap::new();
        for page in &pages {
            for tree in &page.sealed.trees {
                let name = tree
                    .path
                    .strip_prefix(b"/")
                    .and_then(|name| std::str::from_utf8(name).ok());
                if let Some(name) = name {
                    files.entry(name.to_owned()).or_insert(JournalFile {
                        len: tree.entry.size(),
                        page: page.clear.snapshot,
                        kept_at: page.clear.finished_at,
                    });
                }
            }
        }
        let roots = pages.into_iter().map(|page| (page.clear.snapshot, page.clone()));
        Journal::new(source.clone(), files, Arc::new(Stored(roots.collect())), reader)
    }

    /// When that journal first refused a file because its name had another content.
    #[must_use]
    pub fn wal_refused_at(&self, snapshot: &Snapshot) -> Option<UnixMillis> {
        let mut kept = HashMap::new();
        let refused = self.pages_of(snapshot).into_iter().find(|&page| {
            let mut trees = page.sealed.trees.iter();
            trees.any(|tree| *kept.entry(&tree.path).or_insert(&tree.entry.kind) != &tree.entry.kind)
        });
        refused.map(|page| page.clear.finished_at)
    }

    /// The pages of that journal, in order.
    fn pages_of(&self, snapshot: &Snapshot) -> Vec<&Root> {
        let source = &snapshot.root().clear.source;
        let generation = Generation::of_snapshot(snapshot.root().clear.sequence);
        let mut pages: Vec<&Root> = self
            .pages
            .values()
            .filter(|page| {
                page.clear.source == *source && Generation::of_page(page.clear.sequence) == generation
            })
            .collect();
        pages.sort_by_key(|page| page.clear.sequence);
        pages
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

    /// Takes the keys of all vaults from the copy of the catalog and from their own objects; says why some of those were refused.
    async fn read_keys(&mut self, kit: &RecoveryKit) -> Result<HashMap<VaultId, Cause>> {
        let copied = self.inventory.iter().flat_map(|inventory| &inventory.contents);
        let copied: HashMap<_, _> = copied
            .map(|content| (content.vault, content.key_objects.clone()))
            .collect();
        for (vault, objects) in &copied {
            for object in objects {
                // Those from before a takeover are for another kit.
                let _ = self.key(object, *vault, kit);
            }
        }
        let mut causes = HashMap::new();
        for listed in self.list(Area::Keys).await? {
            let Some(ObjectKind::Key(vault, _)) = listed.name.kind() else {
                continue;
            };
            let (bytes, outcome) = match self.store.get(&listed.name, KEY_OBJECT_MAX).await {
                Ok(bytes) => (bytes.to_vec(), self.key(&bytes, vault, kit)),
                Err(error) if error.is_outage() => return Err(error.into()),
                Err(error) => (Vec::new(), Err(error.into())),
            };
            let Err(error) = outcome else { continue };
            let known = copied.get(&vault).map_or(&[][..], Vec::as_slice);
            if let Some(opened) = self.vaults.get_mut(&vault).filter(|_| known.contains(&bytes)) {
                opened.objects.push(bytes);
                continue;
            }
            let cause = match sealed::signer(&bytes, vault) {
                Some(_) => Cause::OtherKit,
                None => Cause::of(
                    &error,
                    bytes.is_empty() || known.iter().any(|object| object.starts_with(&bytes)),
                ),
            };
            causes.insert(vault, cause);
            self.refused.push(Refused::new(&listed.name, cause, &error));
        }
        Ok(causes)
    }

    /// Takes a vault's keys from one object, if it is newer than what we have.
    fn key(&mut self, bytes: &[u8], vault: VaultId, kit: &RecoveryKit) -> Result<()> {
        let trusted = kit.trusted_signers()?;
        let (header, plain) = sealed::open(bytes, &kit.recovery_key, &trusted, vault, SealedKind::VaultKeys)?;
        let keys = VaultKeys::decode(&plain)?;
        if keys.vault() != vault {
            return Err(RestoreError::Invalid("it holds the keys of another vault"));
        }
        let signed = sealed::newest_keys(&[bytes], &trusted, vault).and_then(|(_, name, _)| name);
        let name = signed.or_else(|| self.inventory.as_ref()?.vault_name(vault));
        let keys = Arc::new(keys);
        let known = self.vaults.entry(vault).or_insert_with(|| RecoveredVault {
            keys: Arc::clone(&keys),
            number: 0,
            name: None,
            objects: Vec::new(),
        });
        if known.number <= header.number {
            (known.keys, known.number, known.name) = (keys, header.number, name);
        }
        if !known.objects.iter().any(|object| object == bytes) {
            known.objects.push(bytes.to_vec());
        }
        Ok(())
    }

    async fn root(&mut self, name: &ObjectName, keys: &VaultKeys, snapshot: SnapshotId) -> Result<()> {
        let bytes = self.store.get(name, ROOT_MAX).await?;
        let root = Root::open(&bytes, keys)?;
        if root.clear.snapshot != snapshot {
            return Err(RestoreError::Invalid("it is the root of another snapshot"));
        }
        self.hashes.insert(snapshot, Root::hash(&bytes));
        if root.clear.is_journal {
            self.pages.insert(snapshot, root);
        } else {
            self.roots.insert(snapshot, root);
        }
        Ok(())
    }
}

/// Pages that were read already.
struct Stored(BTreeMap<SnapshotId, Root>);

#[async_trait]
impl JournalRoots for Stored {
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
