//! Writes an *export*: a store that holds only chosen snapshots and journal pages, and that an offline restore reads like
//! any other.
//!
//! The marker is the first file, and records that an export has begun. The roots of snapshots are written after all data
//! has been read back. The inventory is written last, and records that the export is complete and what it contains. An
//! interrupted export therefore never shows an incomplete snapshot, and is itself reported as incomplete.

mod blobs;

use super::{
    LoadedPages,
    exported::write_tail_file,
    inventory::{ExportedFindings, Inventory, SnapshotRecord, VaultContent, VaultRecord},
    streams::{files_of, journal_of},
};
use crate::{
    ChunkReader, Journal, Progress, RestoreError, Result, Snapshot, StoreSource, StreamTail, TailState,
    Verifier,
};
use blobs::BlobCopier;
use bytes::Bytes;
use holdfast_core::{
    ClusterId, ErrorKind, Generation, Name, SnapshotId, SourceRef, StoreId, VaultId, limits::ROOT_MAX,
};
use holdfast_net::{catalog_copy, keys::SealingRecipient};
use holdfast_repo::{
    Root, VaultKeys,
    pack::{HEADER_LEN, pack_vault},
    tail::{TAIL_DIR, TailId, encode_stamped_tail},
};
use holdfast_store::{DirStore, ObjectName, Store as _, StoreError};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    path::Path,
    sync::Arc,
};

/// An export that is being written.
pub struct Export {
    store: DirStore,
    progress: Arc<Progress>,
    vaults: BTreeMap<VaultId, ExportedVault>,
    /// The snapshots, each with its encoded root.
    snapshots: Vec<(Root, Bytes)>,
    pages: BTreeMap<TailId, BTreeSet<SnapshotId>>,
}

struct ExportedVault {
    /// `None` only while blobs are being copied.
    copier: Option<BlobCopier>,
    reader: ChunkReader,
}

/// The keys of a vault, as an export stores them.
pub struct ExportedKeys {
    pub name: Name,
    pub keys: Arc<VaultKeys>,
    /// The vault's key objects, which the recovery kit decrypts.
    pub objects: Vec<Vec<u8>>,
}

/// An export whose data has been written and verified, but whose snapshots are not visible yet.
pub struct VerifiedExport {
    export: Export,
    keys: BTreeMap<VaultId, ExportedKeys>,
    readers: BTreeMap<VaultId, ChunkReader>,
}

impl Export {
    /// Starts an export in an empty or missing directory, or resumes the one with this `id`.
    ///
    /// # Errors
    /// `Conflict` if the directory contains anything else; store errors.
    pub async fn open(dir: &Path, id: StoreId, progress: Arc<Progress>) -> Result<Self> {
        let store = match DirStore::open_read_only(dir) {
            Ok(existing) if existing.id() == id => DirStore::open(dir)?,
            _ if DirStore::is_unused(dir)? => DirStore::create_export(dir, id)?,
            _ => {
                return Err(RestoreError::Store(StoreError::Conflict {
                    path: dir.to_owned(),
                    reason: "it is not empty, and does not hold an export of the same snapshots and WAL"
                        .into(),
                }));
            }
        };
        // No cluster has this ID, so a cluster that is given the directory as a store does not prune it.
        store.set_owner(ClusterId(id.0)).await?;
        Ok(Self {
            store,
            progress,
            vaults: BTreeMap::new(),
            snapshots: Vec::new(),
            pages: BTreeMap::new(),
        })
    }

    /// Whether an earlier command has completed this export.
    pub async fn is_finished(&self) -> Result<bool> {
        Ok(!self
            .store
            .list(holdfast_store::Area::Catalog, None, 1)
            .await?
            .is_empty())
    }

    /// Copies a snapshot or a journal page. `encoded` is its root object.
    pub async fn add(&mut self, snapshot: &Snapshot, encoded: Bytes) -> Result<()> {
        let (root, reader) = (snapshot.root().clone(), snapshot.reader());
        let (vault, id) = (root.clear.vault, root.clear.snapshot);
        let exported = match self.vaults.entry(vault) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let existing = StoreSource::open(Arc::new(self.store.clone()), vault).await?;
                let copier = BlobCopier::new(self.store.clone(), vault, existing, Arc::clone(&self.progress));
                entry.insert(ExportedVault {
                    copier: Some(copier),
                    reader: reader.clone(),
                })
            }
        };
        let mut copier = exported.copier.take().ok_or(RestoreError::Worker)?;
        let copied = reader.blocking(move |opener| copier.copy(opener, &root).map(|()| (copier, root)));
        let (copier, root) = copied.await?;
        exported.copier = Some(copier);
        if root.clear.is_journal {
            replace(&self.store, &ObjectName::root(&vault, &id), encoded).await?;
            self.pages.entry(journal_of(&root)).or_default().insert(id);
        } else {
            self.snapshots.push((root, encoded));
        }
        Ok(())
    }

    /// Writes the stream tail of a generation of the journal through which `snapshot` recovers.
    pub fn add_tail(&self, snapshot: &Snapshot, generation: Generation, tail: &StreamTail) -> Result<()> {
        let id = TailId {
            generation: generation.0,
            ..journal_of(snapshot.root())
        };
        let has_lost_frames = matches!(tail.state, TailState::Damaged(_));
        let bytes = encode_stamped_tail(&id, [0, 0, 0, has_lost_frames.into()], &tail.frames);
        write_tail_file(self.store.path(), &id, &bytes)
    }

    /// Writes the remaining packs and the keys, then reads all exported data back from the directory. `keys` must cover
    /// the vault of every root.
    pub async fn verify(mut self, keys: BTreeMap<VaultId, ExportedKeys>) -> Result<VerifiedExport> {
        let mut readers = BTreeMap::new();
        for (vault, exported) in std::mem::take(&mut self.vaults) {
            let mut copier = exported.copier.ok_or(RestoreError::Worker)?;
            exported
                .reader
                .blocking(move |opener| copier.flush(opener))
                .await?;
            let vault_keys = keys
                .get(&vault)
                .ok_or(RestoreError::Invalid("a vault has no keys"))?;
            for (object, number) in vault_keys.objects.iter().zip(0..) {
                replace(
                    &self.store,
                    &ObjectName::key(&vault, number),
                    object.clone().into(),
                )
                .await?;
            }
            drop_cached(self.store.path(), 0);
            let source = StoreSource::open(Arc::new(self.store.clone()), vault).await?;
            let reader = ChunkReader::new(Arc::new(source), Arc::clone(&vault_keys.keys));
            let verifier = Verifier::new(true, Arc::default(), Arc::default());
            for (_, encoded) in self
                .snapshots
                .iter()
                .filter(|(root, _)| root.clear.vault == vault)
            {
                verify_root(&verifier, Root::open(encoded, reader.keys())?, &reader).await?;
            }
            let journals = self.pages.iter().filter(|(journal, _)| journal.vault == vault);
            for page in journals.flat_map(|(_, pages)| pages) {
                verify_root(&verifier, self.read_page(*page, &reader).await?, &reader).await?;
            }
            readers.insert(vault, reader);
        }
        Ok(VerifiedExport {
            export: self,
            keys,
            readers,
        })
    }

    async fn read_page(&self, page: SnapshotId, reader: &ChunkReader) -> Result<Root> {
        let name = ObjectName::root(&reader.keys().vault(), &page);
        Ok(Root::open(
            &self.store.get(&name, ROOT_MAX).await?,
            reader.keys(),
        )?)
    }
}

/// Writes an object even if its name exists, because the directory may be an interrupted copy with truncated files.
async fn replace(store: &DirStore, name: &ObjectName, bytes: Bytes) -> Result<()> {
    let mut upload = store.begin_upload().await?;
    upload.write(bytes).await?;
    Ok(upload.replace(name).await?)
}

/// Drops the cached pages of the export's files, which are synced, so that they are read from the disk.
fn drop_cached(path: &Path, depth: usize) {
    /// The deepest files are `AREA/DIRECTORY/NAME`.
    const DEPTH_MAX: usize = 3;
    match std::fs::read_dir(path) {
        Ok(entries) if depth < DEPTH_MAX => entries
            .flatten()
            .for_each(|entry| drop_cached(&entry.path(), depth + 1)),
        _ => {
            if let Ok(file) = std::fs::File::open(path) {
                let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            }
        }
    }
}

async fn verify_root(verifier: &Verifier, root: Root, reader: &ChunkReader) -> Result<()> {
    let object = ObjectName::root(&root.clear.vault, &root.clear.snapshot).to_string();
    let report = verifier
        .verify(&Snapshot::with_reader(root, reader.clone()))
        .await?;
    if report.findings.count == 0 {
        return Ok(());
    }
    Err(RestoreError::Refused {
        object,
        reason:
            "its data cannot be read back from the export; check the disk, and export into an empty directory"
                .into(),
        kind: ErrorKind::Corrupt,
    })
}

impl VerifiedExport {
    /// The journal through which `snapshot` recovers, as an offline restore reads it from the export.
    pub async fn journal(&self, snapshot: &Snapshot) -> Result<Journal> {
        let mut id = journal_of(snapshot.root());
        let reader = self.readers.get(&id.vault);
        let reader = reader.ok_or(RestoreError::NoSuchSnapshot(snapshot.root().clear.snapshot))?;
        let mut roots = BTreeMap::new();
        let first = self.read_generation(&id, reader, &mut roots).await?;
        let mut later = Vec::new();
        id.generation += 1;
        while self.export.pages.contains_key(&id) {
            later.push(self.read_generation(&id, reader, &mut roots).await?);
            id.generation += 1;
        }
        Ok(first.with_successors(later))
    }

    /// Reads one generation. `roots` has the pages of the earlier ones, and receives its own.
    async fn read_generation(
        &self,
        id: &TailId,
        reader: &ChunkReader,
        roots: &mut BTreeMap<SnapshotId, Root>,
    ) -> Result<Journal> {
        let mut pages = Vec::new();
        for page in self.export.pages.get(id).into_iter().flatten() {
            pages.push(self.export.read_page(*page, reader).await?);
        }
        pages.sort_by_key(|page| page.clear.sequence);
        let files = files_of(&pages);
        roots.extend(pages.into_iter().map(|page| (page.clear.snapshot, page)));
        let loaded = Arc::new(LoadedPages(roots.clone()));
        let tail = StreamTail::from_store(self.export.store.path(), id);
        Ok(Journal::new(id.source.clone(), files, loaded, reader.clone()).with_tail(Arc::new(tail), None))
    }

    /// Makes the snapshots visible, and writes the inventory, which is encrypted to the recovery `kit`. Returns the
    /// total size of the packs.
    pub async fn finish(self, kit: SealingRecipient, findings: ExportedFindings) -> Result<u64> {
        let store = &self.export.store;
        let (mut packs_by_vault, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
        for pack in StoreSource::list(store).await? {
            let header = store
                .get_range(&ObjectName::pack(&pack.id), 0, HEADER_LEN)
                .await?;
            let mark = catalog_copy::pack_mark(&pack.id, pack.len);
            packs_by_vault.entry(pack_vault(&header)?).or_default().push(mark);
            bytes += pack.len;
        }
        let mut inventory = Inventory {
            written_at: holdfast_core::unix_millis(holdfast_core::now()),
            is_export: true,
            exported_findings: findings,
            ..Inventory::default()
        };
        for file in std::fs::read_dir(store.path().join(TAIL_DIR))
            .into_iter()
            .flatten()
            .flatten()
        {
            let name = file.file_name().to_string_lossy().into_owned();
            if let (Some(id), Ok(found)) = (TailId::from_file_name(&name), file.metadata()) {
                inventory.tails.push((id.source, name, found.len()));
            }
        }
        for (root, encoded) in self.export.snapshots {
            let clear = root.clear;
            let name = ObjectName::root(&clear.vault, &clear.snapshot);
            inventory.snapshots.push(SnapshotRecord {
                id: clear.snapshot,
                source: clear.source,
                sequence: clear.sequence,
                finished_at: clear.finished_at,
                deleted_at: 0,
                root_len: encoded.len() as u64,
                partial: false,
                label: None,
                stats: Default::default(),
                problems: Vec::new(),
                left_out: Vec::new(),
                last_test: None,
                anomaly: None,
            });
            replace(store, &name, encoded).await?;
        }
        let mut pages = BTreeMap::<SourceRef, BTreeSet<_>>::new();
        for (journal, ids) in self.export.pages {
            pages.entry(journal.source).or_default().extend(ids);
        }
        let pages = pages.into_iter();
        inventory.pages = pages
            .map(|(source, ids)| (source, ids.into_iter().collect()))
            .collect();
        for (id, ExportedKeys { name, objects, .. }) in self.keys {
            inventory.vaults.push(VaultRecord { id, name });
            inventory.contents.push(VaultContent {
                vault: id,
                key_objects: objects,
                packs: packs_by_vault.remove(&id).unwrap_or_default(),
            });
        }
        let records = rmp_serde::to_vec_named(&inventory)
            .map_err(|_| RestoreError::Invalid("the export's inventory cannot be encoded"))?;
        let name = ObjectName::catalog(StoreId::generate().0);
        store
            .put(&name, catalog_copy::seal(&records, kit)?.into())
            .await?;
        Ok(bytes)
    }
}
