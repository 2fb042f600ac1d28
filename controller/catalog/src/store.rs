//! The on-disk catalog, stored in sled. Each batch of applied entries is written atomically.
//!
//! sled's `flush` is not durable, and sled may panic on a damaged file. The stored state therefore includes the sum of
//! the records' hashes, which is verified on open. A catalog that fails the check is moved aside and rebuilt from the
//! Raft snapshot and log, which are durable.
//!
//! sled would write values over 4 KiB to separate files that it never syncs, so longer values are split into parts.

use crate::{
    database::open_when_unlocked,
    error::{Error, Result},
    kv::{CatalogHash, Read, Row},
    root_table::RootTable,
};
use holdfast_core::limits;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

/// The key of the `Applied` state. Keys of records begin at 0x10.
const STATE_KEY: &[u8] = &[0];
/// First byte of the keys that hold the parts of split values.
const PART_PREFIX: u8 = 1;
/// Lowest first byte of a record's key.
const FIRST_RECORD: u8 = 0x10;
/// The first byte of a stored value. `INLINE` is followed by the data, and `SPLIT` by the number of parts.
const INLINE: u8 = 0;
const SPLIT: u8 = 1;
/// Maximum size of one part: sled's limit minus the marker byte.
const PART_LEN_MAX: usize = limits::SLED_VALUE_MAX - 1;
/// Number of rows per batch while a Raft snapshot is installed or dumped.
const BATCH_ROWS: usize = 1000;

/// The position of the catalog in the Raft log, and its expected hash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The last entry applied.
    pub last: Option<LogId>,
    /// The members as of that entry.
    pub membership: Membership,
    /// Sum of the hashes of all records.
    pub hash: [u8; 32],
}

impl Applied {
    /// Index of the last entry applied, 0 for none.
    pub fn index(&self) -> u64 {
        self.last.map_or(0, |id| id.index)
    }
}

struct Inner {
    applied: Applied,
    /// Set while a dump is running.
    before_images: Option<BeforeImages>,
    roots: RootTable,
}

/// The original values of records that changed during a dump and have not been dumped yet. They let the dump see the
/// catalog as it was at its start, while writes continue.
#[derive(Default)]
struct BeforeImages {
    /// The last key that has been dumped.
    last_dumped: Vec<u8>,
    /// The value of each changed key at the start of the dump; `None` if the key did not exist then.
    values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// The catalog of one node.
pub struct CatalogStore {
    tree: sled::Tree,
    db: sled::Db,
    // Keeps the parts of split values consistent with the applied state. Held for one batch or one page of rows, never
    // across an await.
    inner: RwLock<Inner>,
}

impl CatalogStore {
    /// Opens the catalog in `dir`, or creates an empty one.
    ///
    /// # Errors
    /// `Corrupt` if the records do not match their hash or sled cannot read them.
    pub fn open(dir: &Path) -> Result<Self> {
        remove_half_written_snapshots(dir)?;
        // sled panics on some kinds of damage.
        catch_unwind(AssertUnwindSafe(|| Self::open_checked(dir)))
            .unwrap_or_else(|_| Err(damaged(dir, "the database library panicked while opening it")))
    }

    fn open_checked(dir: &Path) -> Result<Self> {
        let db = open_when_unlocked(dir).map_err(|e| match e {
            // The cause may be another process or a full disk, so the data may be intact.
            sled::Error::Io(e) if e.kind() != std::io::ErrorKind::UnexpectedEof => {
                Error::io("open the catalog in", dir, e)
            }
            other => damaged(dir, &other.to_string()),
        })?;
        let tree = db
            .open_tree("catalog")
            .map_err(|e| damaged(dir, &e.to_string()))?;
        let applied = match tree.get(STATE_KEY).map_err(|e| damaged(dir, &e.to_string()))? {
            Some(bytes) => crate::kv::decode(&bytes)?,
            None => Applied::default(),
        };
        let store = Self {
            tree,
            db,
            inner: RwLock::new(Inner {
                applied,
                before_images: None,
                roots: RootTable::default(),
            }),
        };
        let (computed, roots) = store.scan_records()?;
        store.inner.write().roots = roots;
        let expected = store.inner.read().applied.hash;
        if computed.to_bytes() != expected {
            return Err(damaged(dir, "its records do not match its hash"));
        }
        Ok(store)
    }

    /// Opens the catalog. A damaged one is renamed to `<dir>.damaged` and replaced by an empty one.
    pub fn open_or_set_aside(dir: &Path) -> Result<Self> {
        match Self::open(dir) {
            Err(Error::Corrupt { what, why }) => {
                let aside = aside_path(dir);
                tracing::error!(%what, %why, aside = %aside.display(), "moved the damaged catalog aside; rebuilding it from the snapshot and log");
                if aside.exists() {
                    std::fs::remove_dir_all(&aside).map_err(|e| Error::io("remove", &aside, e))?;
                }
                crate::durable::rename_durably(dir, &aside)?;
                Self::open(dir)
            }
            other => other,
        }
    }

    /// Returns the applied state.
    pub fn applied(&self) -> Applied {
        self.inner.read().applied.clone()
    }

    /// Index of the last entry applied, 0 for none.
    pub fn applied_index(&self) -> u64 {
        self.inner.read().applied.index()
    }

    /// Returns the applied index and the catalog hash, read atomically.
    pub fn index_and_hash(&self) -> (u64, CatalogHash) {
        let inner = self.inner.read();
        (
            inner.applied.index(),
            CatalogHash::from_bytes(&inner.applied.hash),
        )
    }

    /// Returns the size on disk in bytes.
    pub fn size_on_disk(&self) -> u64 {
        self.db.size_on_disk().unwrap_or(0)
    }

    /// Atomically writes changes and the resulting applied state.
    ///
    /// # Errors
    /// If sled fails. The caller must then stop using this store.
    pub fn write(&self, changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>, applied: Applied) -> Result<()> {
        let mut inner = self.inner.write();
        let mut batch = sled::Batch::default();
        // For a running dump, save the original value of each key that it has not reached yet.
        if let Some(images) = &mut inner.before_images {
            for key in changes.keys().filter(|key| **key > images.last_dumped) {
                if !images.values.contains_key(key) {
                    images.values.insert(key.clone(), self.read_value(key)?);
                }
            }
        }
        let mut changed_roots = Vec::new();
        for (key, value) in &changes {
            if RootTable::covers(key) {
                changed_roots.push((key, self.read_value(key)?, value));
            }
            self.stage(&mut batch, key, value.as_deref())?;
        }
        batch.insert(STATE_KEY, crate::kv::encode(&applied)?);
        self.tree.apply_batch(batch).map_err(sled_error)?;
        for (key, old, new) in changed_roots {
            if let Some(old) = old {
                inner.roots.remove(key, &old);
            }
            if let Some(new) = new {
                inner.roots.insert(key, new);
            }
        }
        inner.applied = applied;
        Ok(())
    }

    /// Replaces all records with `rows`. This is not atomic: after a crash partway through, `open` finds a damaged or
    /// empty catalog. The Raft snapshot that supplies the rows is durable, so it is then installed again.
    pub fn replace(&self, rows: impl Iterator<Item = Result<Row>>, applied: Applied) -> Result<()> {
        let mut inner = self.inner.write();
        inner.before_images = None;
        inner.applied = Applied::default();
        inner.roots = RootTable::default();
        self.tree.clear().map_err(sled_error)?;
        let mut hash = CatalogHash::default();
        let mut batch = sled::Batch::default();
        let mut staged = 0;
        for row in rows {
            let (key, value) = row?;
            hash.add(&key, &value);
            inner.roots.insert(&key, &value);
            stage_value(&mut batch, &key, &value)?;
            staged += 1;
            if staged == BATCH_ROWS {
                self.tree
                    .apply_batch(std::mem::take(&mut batch))
                    .map_err(sled_error)?;
                staged = 0;
            }
        }
        if hash.to_bytes() != applied.hash {
            return Err(Error::corrupt(
                "a catalog snapshot",
                "its records do not match its hash",
            ));
        }
        batch.insert(STATE_KEY, crate::kv::encode(&applied)?);
        self.tree.apply_batch(batch).map_err(sled_error)?;
        inner.applied = applied;
        Ok(())
    }

    /// Reads a consistent copy of the catalog while writes continue. `visit` is first called without a row, to receive
    /// the applied state, and then once for every record as of that state. Only one dump may run at a time.
    pub fn dump(&self, mut visit: impl FnMut(&Applied, Option<&Row>) -> Result<()>) -> Result<()> {
        let applied = {
            let mut inner = self.inner.write();
            inner.before_images = Some(BeforeImages::default());
            inner.applied.clone()
        };
        let result = visit(&applied, None).and_then(|()| self.dump_rows(&applied, &mut visit));
        self.inner.write().before_images = None;
        result
    }

    /// Passes every record to `visit`, as it was when the dump began. The lock is released between batches.
    fn dump_rows(
        &self,
        applied: &Applied,
        visit: &mut impl FnMut(&Applied, Option<&Row>) -> Result<()>,
    ) -> Result<()> {
        let mut after: Option<Vec<u8>> = None;
        loop {
            let rows = {
                let mut inner = self.inner.write();
                let Some(images) = &mut inner.before_images else {
                    return Err(Error::Unavailable(
                        "a snapshot was installed while another was being built".into(),
                    ));
                };
                let (rows, last) = self.rows_at_dump_start(images, after.as_deref())?;
                if let Some(last) = &last {
                    // Rows that have been dumped no longer need their before-images.
                    images.values = images.values.split_off(last);
                    images.values.remove(last);
                    images.last_dumped.clone_from(last);
                }
                after = last;
                rows
            };
            for row in &rows {
                visit(applied, Some(row))?;
            }
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the next rows as they were when the dump began, and the last key that they cover (`None` at the end).
    fn rows_at_dump_start(
        &self,
        images: &BeforeImages,
        after: Option<&[u8]>,
    ) -> Result<(Vec<Row>, Option<Vec<u8>>)> {
        let current = self.rows_after(&[], after, BATCH_ROWS)?;
        let last = if current.len() < BATCH_ROWS {
            None
        } else {
            current.last().map(|(key, _)| key.clone())
        };
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = current.into_iter().collect();
        for (key, image) in &images.values {
            if last.as_ref().is_some_and(|last| key > last) {
                break;
            }
            match image {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok((rows.into_iter().collect(), last))
    }

    /// Computes the catalog hash and the table of roots from the records.
    fn scan_records(&self) -> Result<(CatalogHash, RootTable)> {
        let (mut hash, mut roots) = (CatalogHash::default(), RootTable::default());
        self.scan(&[], |key, value| {
            hash.add(key, value);
            roots.insert(key, value);
            Ok(true)
        })?;
        Ok((hash, roots))
    }

    /// Queries the table of roots. Writes wait meanwhile.
    pub(crate) fn with_roots<T>(&self, query: impl FnOnce(&RootTable) -> T) -> T {
        query(&self.inner.read().roots)
    }

    /// Adds a write to `batch`, or a deletion if `value` is `None`. Also removes the parts of the key's old value.
    fn stage(&self, batch: &mut sled::Batch, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        if let Some(old) = self.tree.get(key).map_err(sled_error)?
            && let Some(parts) = part_count(&old)
        {
            for part in 0..parts {
                batch.remove(part_key(key, part));
            }
        }
        match value {
            Some(value) => stage_value(batch, key, value)?,
            None => batch.remove(key),
        }
        Ok(())
    }

    fn read_value(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.tree.get(key).map_err(sled_error)? {
            Some(stored) => self.join_parts(key, &stored).map(Some),
            None => Ok(None),
        }
    }

    /// Decodes the `stored` value of `key`, and joins its parts if it is split.
    fn join_parts(&self, key: &[u8], stored: &[u8]) -> Result<Vec<u8>> {
        if let Some(parts) = part_count(stored) {
            let mut value = Vec::with_capacity(parts as usize * PART_LEN_MAX);
            for part in 0..parts {
                let piece = self
                    .tree
                    .get(part_key(key, part))
                    .map_err(sled_error)?
                    .ok_or_else(|| Error::corrupt("the catalog", "part of a record is missing"))?;
                value.extend_from_slice(&piece);
            }
            return Ok(value);
        }
        match stored.split_first() {
            Some((&INLINE, value)) => Ok(value.to_vec()),
            _ => Err(Error::corrupt("the catalog", "a record has an unknown format")),
        }
    }

    fn rows_after(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<Vec<Row>> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = match after {
            Some(after) => Excluded(after.to_vec()),
            None if prefix.is_empty() => Included(vec![FIRST_RECORD]),
            None => Included(prefix.to_vec()),
        };
        let mut rows = Vec::new();
        for item in self.tree.range((start, Unbounded)).take(limit) {
            let (key, stored) = item.map_err(sled_error)?;
            if !key.starts_with(prefix) {
                break;
            }
            let value = self.join_parts(&key, &stored)?;
            rows.push((key.to_vec(), value));
        }
        Ok(rows)
    }
}

impl Read for CatalogStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let _guard = self.inner.read();
        self.read_value(key)
    }

    fn page(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<Vec<Row>> {
        let _guard = self.inner.read();
        self.rows_after(prefix, after, limit)
    }
}

/// Adds a value to `batch`, split into parts if it is too long.
fn stage_value(batch: &mut sled::Batch, key: &[u8], value: &[u8]) -> Result<()> {
    if value.len() <= PART_LEN_MAX {
        let mut stored = Vec::with_capacity(value.len() + 1);
        stored.push(INLINE);
        stored.extend_from_slice(value);
        batch.insert(key, stored);
        return Ok(());
    }
    let parts = u16::try_from(value.len().div_ceil(PART_LEN_MAX)).map_err(|_| {
        Error::refused(
            holdfast_core::ErrorKind::TooLarge,
            "a catalog record is too large",
        )
    })?;
    let mut stored = vec![SPLIT];
    stored.extend_from_slice(&parts.to_be_bytes());
    batch.insert(key, stored);
    for (part, piece) in (0..parts).zip(value.chunks(PART_LEN_MAX)) {
        batch.insert(part_key(key, part), piece);
    }
    Ok(())
}

/// The number of parts of a stored value; `None` if it is not split.
fn part_count(stored: &[u8]) -> Option<u16> {
    match stored {
        [SPLIT, high, low] => Some(u16::from_be_bytes([*high, *low])),
        _ => None,
    }
}

fn part_key(key: &[u8], part: u16) -> Vec<u8> {
    let mut full = Vec::with_capacity(key.len() + 5);
    full.push(PART_PREFIX);
    // The length distinguishes the parts of a key from those of a longer key.
    full.extend_from_slice(&u16::try_from(key.len()).unwrap_or(u16::MAX).to_be_bytes());
    full.extend_from_slice(key);
    full.extend_from_slice(&part.to_be_bytes());
    full
}

/// Removes the file that a crash leaves while sled writes its own snapshot. It would prevent sled from opening.
fn remove_half_written_snapshots(dir: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(Error::io("list", dir, e)),
    };
    for entry in entries {
        let entry = entry.map_err(|e| Error::io("list", dir, e))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            std::fs::remove_file(entry.path()).map_err(|e| Error::io("remove", &entry.path(), e))?;
        }
    }
    Ok(())
}

fn aside_path(dir: &Path) -> PathBuf {
    let mut name = dir.as_os_str().to_owned();
    name.push(".damaged");
    PathBuf::from(name)
}

fn damaged(dir: &Path, reason: &str) -> Error {
    Error::corrupt(format!("the catalog in {}", dir.display()), reason)
}

fn sled_error(error: sled::Error) -> Error {
    Error::corrupt(
        "the catalog",
        format!("the database failed: {error}; restart the controller to rebuild it"),
    )
}

/// The ID of a log entry.
pub type LogId = openraft::LogId<LeaderId>;

/// A term and the node that leads it.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;

/// The cluster's membership, and the ID of the entry that set it.
pub type Membership = openraft::StoredMembership<LeaderId, openraft::Membership<u64, openraft::BasicNode>>;

#[cfg(test)]
mod tests;
