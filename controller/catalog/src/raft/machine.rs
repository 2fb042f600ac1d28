//! openraft's state machine: applies entries to the catalog, and stores Raft snapshots of the catalog as files.
//!
//! In this module, a *snapshot* is always a Raft snapshot (a dump of the catalog), never a backup of a source.

use super::{
    time::CatalogTime,
    types::{Entry, Snapshot, SnapshotFile, SnapshotMeta, TypeConfig},
};
use crate::{
    Queries, Reply,
    apply::apply,
    dump::{self, DumpHeader, DumpReader},
    durable,
    error::{Error, Result},
    kv::{CatalogHash, Txn},
    store::{Applied, CatalogStore, LogId, Membership},
};
use futures::{Stream, TryStreamExt as _};
use holdfast_core::{ErrorKind, HasKind as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::Mutex;
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// Delay before a catalog snapshot is retried, for example after the disk was full.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The running node.
pub type Raft = openraft::Raft<TypeConfig, Machine>;

/// The catalog as an openraft state machine.
#[derive(Clone)]
pub struct Machine {
    store: Arc<CatalogStore>,
    /// The directory of the snapshot files.
    snapshot_dir: PathBuf,
    /// Publishes the index of the last applied entry.
    applied: Arc<watch::Sender<u64>>,
    // Entries from other nodes carry timestamps too, and the local catalog time must not fall behind them.
    time: Arc<Mutex<Option<Arc<CatalogTime>>>>,
    /// Held while a snapshot is built or installed.
    build_lock: Arc<Mutex<()>>,
    /// Held while snapshot files are removed, or one is chosen and opened.
    files_lock: Arc<Mutex<()>>,
    /// The snapshot reported to openraft while there is no snapshot file; see [`Self::defer_snapshot`].
    placeholder: Option<SnapshotMeta>,
}

impl Machine {
    /// Opens the catalog in `catalog`, with its snapshots in `snapshots`. A catalog that is damaged or older than the
    /// newest snapshot is rebuilt from that snapshot. Later entries are replayed from the log.
    pub fn open(catalog: &Path, snapshots: &Path) -> Result<Self> {
        durable::create_dir(catalog)?;
        durable::create_dir(snapshots)?;
        remove_leftovers(snapshots)?;
        let store = Arc::new(CatalogStore::open_or_set_aside(catalog)?);
        if let Some(path) = newest_snapshot(snapshots)? {
            let reader = DumpReader::open(&path)?;
            let header = reader.header().clone();
            if store.applied().last < header.applied.last {
                tracing::warn!(
                    index = header.applied.index(),
                    "rebuilding the catalog from its snapshot"
                );
                dump::verify(&path)?;
                store.replace(reader, header.applied)?;
            }
        }
        let applied = Arc::new(watch::Sender::new(store.applied_index()));
        Ok(Self {
            store,
            snapshot_dir: snapshots.to_owned(),
            applied,
            time: Arc::new(Mutex::new(None)),
            build_lock: Arc::new(Mutex::new(())),
            files_lock: Arc::default(),
            placeholder: None,
        })
    }

    pub fn store(&self) -> &Arc<CatalogStore> {
        &self.store
    }

    /// Returns a receiver that gets the applied index after every batch.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Index of the newest snapshot on disk.
    pub fn snapshot_index(&self) -> Result<Option<u64>> {
        Ok(newest_snapshot(&self.snapshot_dir)?
            .as_deref()
            .and_then(snapshot_index))
    }

    /// Keeps a missing snapshot from blocking the node's start. `purged` is the last entry purged from the log. Returns
    /// whether the caller must request a snapshot after the start.
    ///
    /// If the log was purged and there is no snapshot, openraft builds one before it starts, and that build waits for
    /// as long as the disk is full. This method instead announces a placeholder snapshot without a file. Sending the
    /// placeholder to a follower fails and is retried.
    pub(super) fn defer_snapshot(&mut self, purged: Option<LogId>) -> Result<bool> {
        let applied = self.store.applied();
        if purged.is_some() && purged <= applied.last && self.applied_snapshots()?.is_empty() {
            self.placeholder = Some(SnapshotMeta {
                last_log_id: purged,
                last_membership: applied.membership,
            });
        }
        Ok(self.placeholder.is_some())
    }

    pub(super) fn set_catalog_time(&self, time: Arc<CatalogTime>) {
        *self.time.lock() = Some(time);
    }

    /// Applies entries on a blocking thread, and publishes the applied index.
    async fn apply_entries(&self, entries: Vec<Entry>) -> io::Result<Vec<Reply>> {
        let machine = self.clone();
        let replies = blocking(move || machine.apply_batch(entries)).await?;
        self.applied.send_replace(self.store.applied_index());
        Ok(replies)
    }

    /// Applies entries to the catalog in one atomic write, and returns one reply per entry.
    fn apply_batch(&self, entries: Vec<Entry>) -> Result<Vec<Reply>> {
        let before = self.store.applied();
        let mut membership = before.membership;
        let mut last = before.last;
        let mut txn = Txn::new(&*self.store);
        let mut replies = Vec::with_capacity(entries.len());
        let mut latest_time = 0;
        for entry in entries {
            last = Some(entry.log_id);
            replies.push(match entry.payload {
                EntryPayload::Blank => Reply::Done,
                EntryPayload::Membership(members) => {
                    membership = Membership::new(Some(entry.log_id), members);
                    Reply::Done
                }
                EntryPayload::Normal(proposal) => {
                    latest_time = latest_time.max(proposal.time);
                    apply(&mut txn, entry.log_id.index, &proposal)?
                }
            });
        }
        let (changes, hash) = txn.finish(CatalogHash::from_bytes(&before.hash))?;
        self.store.write(
            changes,
            Applied {
                last,
                membership,
                hash: hash.to_bytes(),
            },
        )?;
        if let Some(time) = &*self.time.lock() {
            time.observe(latest_time);
        }
        Ok(replies)
    }

    fn build_snapshot_file(&self) -> Result<Snapshot> {
        let _build_guard = self.build_lock.lock();
        tracing::debug!(target: "holdfast::phase", phase = "raft-snapshot-build", index = self.store.applied_index());
        let temp_path = self
            .snapshot_dir
            .join(format!("building-{}.tmp", ulid::Ulid::generate()));
        let header = match dump::write(&self.store, &temp_path) {
            Ok(header) => header,
            Err(e) => {
                durable::remove(&temp_path)?;
                return Err(e);
            }
        };
        let path = self.rename_to_final(&temp_path, &header)?;
        self.remove_superseded()?;
        Ok(Snapshot {
            meta: snapshot_meta(&header),
            snapshot: SnapshotFile { path },
        })
    }

    /// Durably renames a synced dump to its final snapshot name.
    fn rename_to_final(&self, temp_path: &Path, header: &DumpHeader) -> Result<PathBuf> {
        let path = self.snapshot_dir.join(format!(
            "{:020}-{}.snap",
            header.applied.index(),
            header.snapshot_id
        ));
        durable::rename_durably(temp_path, &path)?;
        Ok(path)
    }

    /// Removes the snapshots that are older than the newest one at or below the applied index. Snapshots above that
    /// index are kept, because they are waiting to be installed.
    fn remove_superseded(&self) -> Result<()> {
        let _files_guard = self.files_lock.lock();
        for older in self.applied_snapshots()?.iter().rev().skip(1) {
            durable::remove(older)?;
        }
        durable::sync_dir(&self.snapshot_dir)
    }

    /// The snapshot files at or below the applied index, oldest first.
    fn applied_snapshots(&self) -> Result<Vec<PathBuf>> {
        let mut paths = snapshot_files(&self.snapshot_dir)?;
        paths.retain(|path| snapshot_index(path) <= Some(self.store.applied_index()));
        Ok(paths)
    }

    /// A new temporary path for a snapshot that is being received.
    pub fn incoming_path(&self) -> PathBuf {
        self.snapshot_dir
            .join(format!("incoming-{}.tmp", ulid::Ulid::generate()))
    }

    /// Verifies a received snapshot, syncs it and gives it its final name. Call this before openraft installs the
    /// snapshot: openraft purges the log during the installation, so a crash could otherwise leave neither log nor
    /// snapshot.
    ///
    /// # Errors
    /// `Corrupt` for an invalid file, or an I/O error.
    pub fn accept(&self, incoming: &Path) -> Result<Snapshot> {
        let header = dump::verify(incoming)?;
        std::fs::File::open(incoming)
            .and_then(|file| file.sync_all())
            .map_err(|e| Error::io("sync", incoming, e))?;
        let path = self.rename_to_final(incoming, &header)?;
        Ok(Snapshot {
            meta: snapshot_meta(&header),
            snapshot: SnapshotFile { path },
        })
    }

    /// Verifies the snapshot file at `from`, stores it in the snapshot directory, and replaces the catalog with its
    /// content.
    fn install(&self, meta: &SnapshotMeta, from: &Path) -> Result<()> {
        // Replacing the catalog would make a running build fail.
        let _build_guard = self.build_lock.lock();
        let header = dump::verify(from)?;
        if header.applied.last != meta.last_log_id {
            return Err(Error::corrupt(
                "a received snapshot",
                "it does not match the announced snapshot",
            ));
        }
        let mut local_path = from.to_owned();
        if !from.starts_with(&self.snapshot_dir) {
            local_path = self.incoming_path();
            std::fs::copy(from, &local_path).map_err(|e| Error::io("copy", from, e))?;
        }
        // Only a file that `accept` has already synced and renamed has the final extension.
        if local_path.extension().is_none_or(|extension| extension != "snap") {
            local_path = self.accept(&local_path)?.snapshot.path;
        }
        self.store
            .replace(DumpReader::open(&local_path)?, header.applied)?;
        self.remove_superseded()
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let applied = self.store.applied();
        Ok((applied.last, applied.membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let replies = self.apply_entries(entries).await?;
        for (responder, reply) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let machine = self.clone();
        let meta = meta.clone();
        blocking(move || machine.install(&meta, &snapshot.path)).await?;
        if let Some(time) = &*self.time.lock() {
            let latest_time = self.store.catalog_time().map_err(io::Error::other)?;
            time.observe(latest_time);
        }
        self.applied.send_replace(self.store.applied_index());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let machine = self.clone();
        blocking(move || {
            let _files_guard = machine.files_lock.lock();
            let Some(path) = machine.applied_snapshots()?.pop() else {
                // The placeholder's file does not exist; see `defer_snapshot`.
                let path = machine.snapshot_dir.join("deferred");
                return Ok(machine.placeholder.clone().map(|meta| Snapshot {
                    meta,
                    snapshot: SnapshotFile { path },
                }));
            };
            let meta = snapshot_meta(DumpReader::open(&path)?.header());
            Ok(Some(Snapshot {
                meta,
                snapshot: SnapshotFile { path },
            }))
        })
        .await
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        loop {
            let machine = self.clone();
            let built = tokio::task::spawn_blocking(move || machine.build_snapshot_file()).await;
            let failure = match built {
                Ok(Ok(snapshot)) => return Ok(snapshot),
                // A snapshot only shortens the log, so the node can keep running without one.
                Ok(Err(error)) if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Io) => {
                    tracing::error!(%error, retry_ms = SNAPSHOT_RETRY_DELAY.as_millis(), "cannot write the catalog snapshot; will retry");
                    tokio::time::sleep(SNAPSHOT_RETRY_DELAY).await;
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            return Err(io::Error::other(failure));
        }
    }
}

/// Runs `work` on a blocking thread. openraft stops the node after a failure.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?.map_err(|error| {
        tracing::error!(%error, "the catalog failed");
        io::Error::other(error)
    })
}

fn snapshot_meta(header: &DumpHeader) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: header.applied.last,
        last_membership: header.applied.membership.clone(),
    }
}

/// Lists the snapshot files in `dir`, oldest first.
fn snapshot_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for item in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))? {
        let path = item.map_err(|e| Error::io("list", dir, e))?.path();
        if path.extension().is_some_and(|extension| extension == "snap") {
            files.push(path);
        }
    }
    // Names start with the index, so sorting by name sorts by index.
    files.sort();
    Ok(files)
}

fn newest_snapshot(dir: &Path) -> Result<Option<PathBuf>> {
    Ok(snapshot_files(dir)?.pop())
}

/// Parses the Raft log index from the name of a snapshot file.
fn snapshot_index(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.split('-').next()?.parse().ok()
}

/// Removes the temporary files that a crash left behind.
fn remove_leftovers(dir: &Path) -> Result<()> {
    for item in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))? {
        let path = item.map_err(|e| Error::io("list", dir, e))?.path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            durable::remove(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
