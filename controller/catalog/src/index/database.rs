//! The storage of the chunk index: a fjall LSM tree, its tables, and how it is opened.
//!
//! The index maps each chunk to its locations in packs. To keep the rows short, packs and vaults are identified by
//! 32-bit numbers that the index assigns, instead of by their IDs.
//!
//! "Chunk index" in `controller/catalog/DESIGN.md` explains the choice of fjall.
//! Changes are not synced individually. After
//! a power cut the newest packs may be missing, together with their rows in the pack tables. They are indexed again at
//! startup.

use super::rows::{self, LivePacks, Row};
use crate::{
    durable,
    error::{Error, Result},
};
use fjall::{
    Database as Fjall, Keyspace, KeyspaceCreateOptions,
    config::{CompressionPolicy, HashRatioPolicy},
};
use holdfast_core::{ChunkId, PackId, VaultId};
use std::{
    fs, io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

/// Resource limits of the index.
#[derive(Debug, Clone)]
pub struct IndexOptions {
    /// Size of the block cache in bytes. Filters, the block index and memtables need additional memory: about 60 MiB at
    /// 10 million chunks.
    pub cache_bytes: u64,
}

impl Default for IndexOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
        }
    }
}

/// A marker file, written when corruption is detected at run time, that makes the next start rebuild the database.
const DAMAGE_MARKER: &str = "damaged";
/// The version of the table layout. A database with another version is rebuilt.
const VERSION: u32 = 1;
/// Size of a memtable before it is flushed. Up to five are held before a writer blocks, and each takes about twice the
/// size of its rows in memory.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// The smallest size that fjall allows for its own write-ahead journal. It bounds the replay at startup.
const JOURNAL_BYTES: u64 = 64 << 20;

pub(super) struct Database {
    db: Fjall,
    /// All tables share one tree, distinguished by the first byte of the key. In separate trees, the pack list and the
    /// chunks could be lost independently.
    rows: Keyspace,
}

/// Table: vault number and chunk ID → locations.
const CHUNK: u8 = rows::CHUNK;
/// Table: pack ID → pack number.
const PACK: u8 = b'p';
/// Table: pack number → pack ID.
const PACK_BY_NUMBER: u8 = b'n';
/// Table: vault ID → vault number.
const VAULT: u8 = b'v';
/// Table: `CacheKey` → a copy of a root object or of a node's header.
const CACHED: u8 = b'h';
/// Table: metadata name → number.
const META: u8 = b'm';

/// Builds a key from a table's byte and the key within that table.
fn key(table: u8, rest: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + rest.len());
    key.push(table);
    key.extend_from_slice(rest);
    key
}

/// Opens the database. If it is damaged, moves it aside and creates a new one. An error that a new database would have
/// too, such as a missing permission or a full disk, is returned instead.
pub(super) fn open_or_set_aside(dir: &Path, options: &IndexOptions) -> Result<(Database, LivePacks)> {
    let reason = if dir.join(DAMAGE_MARKER).exists() {
        "damage was detected during the previous run".to_owned()
    } else {
        match catch_unwind(AssertUnwindSafe(|| open(dir, options))) {
            Ok(Ok(opened)) => return Ok(opened),
            Ok(Err(Error::Io { source, action, path })) if is_environmental(&source) => {
                return Err(Error::Io { action, path, source });
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the database library panicked while opening it".to_owned(),
        }
    };
    tracing::warn!(
        why = reason,
        "moving the chunk index aside; rebuilding it from the packs"
    );
    let aside = dir.with_extension("damaged");
    match fs::remove_dir_all(&aside) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(Error::io("remove", &aside, e)),
        _ => {}
    }
    durable::rename_durably(dir, &aside)?;
    open(dir, options)
}

pub(super) fn mark_damaged(dir: &Path) {
    if let Err(error) = fs::write(dir.join(DAMAGE_MARKER), b"") {
        tracing::warn!(%error, "cannot mark the chunk index as damaged");
    }
}

/// Opens or creates the database, and returns it with the set of pack numbers that are in the index.
pub(super) fn open(dir: &Path, options: &IndexOptions) -> Result<(Database, LivePacks)> {
    durable::create_dir(dir)?;
    let db = Fjall::builder(dir)
        .cache_size(options.cache_bytes)
        .worker_threads(1)
        .max_journaling_size(JOURNAL_BYTES)
        .open()
        .map_err(|e| convert_error(dir, e))?;
    // Keys are hashes, so they do not compress, and a hash index in each block gives the fastest lookups.
    let keyspace_options = || {
        KeyspaceCreateOptions::default()
            .data_block_compression_policy(CompressionPolicy::disabled())
            .data_block_hash_ratio_policy(HashRatioPolicy::all(8.0))
            .max_memtable_size(MEMTABLE_BYTES)
    };
    let rows = db
        .keyspace("rows", keyspace_options)
        .map_err(|e| convert_error(dir, e))?;
    let database = Database { db, rows };
    match database.meta_number("version")? {
        Some(VERSION) => {}
        // A new, empty database.
        None if database.next_pack()? == 0 => {
            database
                .rows
                .insert(key(META, b"version"), VERSION.to_be_bytes())
                .map_err(|e| convert_error(dir, e))?;
        }
        version => {
            return Err(Error::corrupt(
                "the chunk index",
                format!("its layout is {version:?}, not {VERSION}"),
            ));
        }
    }
    let mut live = LivePacks::default();
    let next = database.next_pack()?;
    for item in database.rows.prefix([PACK_BY_NUMBER]) {
        let key = item.key().map_err(|e| convert_error(dir, e))?;
        let number = decode_number(&key[1..])?;
        // This check also bounds the size of the bitmap, which has one bit per assigned number.
        if number >= next {
            return Err(Error::corrupt(
                "the chunk index",
                format!("pack {number} was never added; the next number is {next}"),
            ));
        }
        live.set(number);
    }
    Ok((database, live))
}

/// Converts a fjall error. A full disk or a missing permission is an I/O error; any other problem with the files is
/// corruption.
fn convert_error(dir: &Path, error: fjall::Error) -> Error {
    match error {
        fjall::Error::Io(source) if !is_damage(&source) => Error::io("use the chunk index", dir, source),
        fjall::Error::Storage(fjall::LsmError::Io(source)) if !is_damage(&source) => {
            Error::io("use the chunk index", dir, source)
        }
        fjall::Error::Poisoned => Error::io(
            "write to the chunk index",
            dir,
            io::Error::other("an earlier write failed; see the log"),
        ),
        fjall::Error::Locked => Error::io(
            "lock the chunk index",
            dir,
            io::Error::new(io::ErrorKind::ResourceBusy, "another process is using it"),
        ),
        other => Error::corrupt("the chunk index", other.to_string()),
    }
}

/// Whether opening a new, empty database would fail with this error too.
fn is_environmental(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::PermissionDenied
            | io::ErrorKind::ReadOnlyFilesystem
            | io::ErrorKind::ResourceBusy
    )
}

/// Whether an I/O error indicates corrupt or missing files.
fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::IsADirectory
    )
}

/// Decodes a big-endian `u32`.
fn decode_number(bytes: &[u8]) -> Result<u32> {
    <[u8; 4]>::try_from(bytes)
        .map(u32::from_be_bytes)
        .map_err(|_| Error::corrupt("the chunk index", "a number has the wrong length"))
}

impl Database {
    fn get(&self, key: &[u8]) -> Result<Option<fjall::UserValue>> {
        self.rows.get(key).map_err(|e| convert_error(self.path(), e))
    }

    fn path(&self) -> &Path {
        self.rows.path()
    }

    fn get_number(&self, table: u8, rest: &[u8]) -> Result<Option<u32>> {
        self.get(&key(table, rest))?
            .map(|value| decode_number(&value))
            .transpose()
    }

    fn meta_number(&self, name: &str) -> Result<Option<u32>> {
        self.get_number(META, name.as_bytes())
    }

    /// Returns the encoded locations of a chunk.
    pub fn row(&self, vault: u32, id: &ChunkId) -> Result<Option<fjall::UserValue>> {
        self.get(&rows::key(vault, id))
    }

    /// Like [`Self::row`], but takes a complete key, such as one that [`Self::keys_where`] returned.
    pub fn raw_row(&self, key: &[u8]) -> Result<Option<fjall::UserValue>> {
        self.get(key)
    }

    pub fn vault_number(&self, vault: VaultId) -> Result<Option<u32>> {
        self.get_number(VAULT, vault.as_bytes())
    }

    /// Returns the vault's number, and assigns one if it has none.
    pub fn vault_number_or_new(&self, vault: VaultId) -> Result<u32> {
        if let Some(number) = self.vault_number(vault)? {
            return Ok(number);
        }
        let new_number = self.meta_number("next-vault")?.unwrap_or(0);
        let next_number = new_number
            .checked_add(1)
            .ok_or_else(|| Error::corrupt("the chunk index", "vault numbers are exhausted"))?;
        let mut batch = self.batch();
        batch.put(VAULT, vault.as_bytes(), &new_number.to_be_bytes());
        batch.put_next_vault(next_number);
        batch.commit()?;
        Ok(new_number)
    }

    /// The number for the next pack. Numbers are never reused, because old rows may still refer to them.
    pub fn next_pack(&self) -> Result<u32> {
        Ok(self.meta_number("next-pack")?.unwrap_or(0))
    }

    pub fn pack_number(&self, pack: PackId) -> Result<Option<u32>> {
        self.get_number(PACK, pack.as_bytes())
    }

    pub fn pack_by_number(&self, number: u32) -> Result<Option<PackId>> {
        self.get(&key(PACK_BY_NUMBER, &number.to_be_bytes()))?
            .map(|value| pack_id(&value))
            .transpose()
    }

    /// Whether chunk rows still refer to removed packs. `ChunkIndex::sweep` deletes such rows.
    pub fn unswept(&self) -> Result<bool> {
        Ok(self.meta_number("unswept")?.unwrap_or(0) != 0)
    }

    /// Returns, in order, the IDs of at most `limit` indexed packs after `after`.
    pub fn packs(&self, after: Option<PackId>, limit: usize) -> Result<Vec<PackId>> {
        let after = after.map(|after| key(PACK, after.as_bytes()));
        self.table(PACK, after)
            .take(limit)
            .map(|item| pack_id(&item.key().map_err(|e| convert_error(self.path(), e))?[1..]))
            .collect()
    }

    /// Iterates over one table in key order, starting after `after`.
    fn table(&self, table: u8, after: Option<Vec<u8>>) -> fjall::Iter {
        let from = after.map_or(Bound::Included(vec![table]), Bound::Excluded);
        self.rows
            .range::<Vec<u8>, _>((from, Bound::Excluded(vec![table + 1])))
    }

    /// Returns, in order, at most `limit` chunk keys after `after` whose locations satisfy `condition`.
    pub fn keys_where(
        &self,
        after: Option<&[u8]>,
        limit: usize,
        condition: impl Fn(&[Row]) -> bool,
    ) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        for item in self.table(CHUNK, after.map(<[u8]>::to_vec)) {
            let (key, value) = item.into_inner().map_err(|e| convert_error(self.path(), e))?;
            if condition(&rows::decode(&value)?) {
                keys.push(key.to_vec());
                if keys.len() == limit {
                    break;
                }
            }
        }
        Ok(keys)
    }

    /// Returns, in order, at most `limit` chunks of a vault after `after`, with their locations.
    pub fn chunks(
        &self,
        vault: u32,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<Vec<(ChunkId, Vec<Row>)>> {
        let prefix = key(CHUNK, &vault.to_be_bytes());
        let after = after.map_or_else(|| prefix.clone(), |id| rows::key(vault, &id));
        let mut chunks = Vec::new();
        for item in self.table(CHUNK, Some(after)).take(limit) {
            let (key, value) = item.into_inner().map_err(|e| convert_error(self.path(), e))?;
            let Some(id) = key.strip_prefix(&prefix[..]) else {
                break;
            };
            let id = ChunkId::try_from(id).map_err(|e| Error::corrupt("the chunk index", e.to_string()))?;
            chunks.push((id, rows::decode(&value)?));
        }
        Ok(chunks)
    }

    pub fn cached(&self, name: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.get(&key(CACHED, name))?.map(|value| value.to_vec()))
    }

    /// Returns, in order, the keys of at most `limit` cached copies after `after`.
    pub fn cached_keys(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<Vec<u8>>> {
        self.table(CACHED, after.map(|after| key(CACHED, after)))
            .take(limit)
            .map(|item| Ok(item.key().map_err(|e| convert_error(self.path(), e))?[1..].to_vec()))
            .collect()
    }

    pub fn batch(&self) -> Batch<'_> {
        Batch {
            database: self,
            batch: self.db.batch(),
        }
    }
}

fn pack_id(bytes: &[u8]) -> Result<PackId> {
    PackId::try_from(bytes).map_err(|e| Error::corrupt("the chunk index", e.to_string()))
}

/// A set of changes that is committed atomically.
pub(super) struct Batch<'a> {
    database: &'a Database,
    batch: fjall::OwnedWriteBatch,
}

impl Batch<'_> {
    fn put(&mut self, table: u8, rest: &[u8], value: &[u8]) {
        self.batch.insert(&self.database.rows, key(table, rest), value);
    }

    pub fn put_row(&mut self, key: &[u8], value: &[u8]) {
        self.batch.insert(&self.database.rows, key, value);
    }

    pub fn remove_row(&mut self, key: &[u8]) {
        self.batch.remove(&self.database.rows, key);
    }

    pub fn put_cached(&mut self, name: &[u8], value: &[u8]) {
        self.put(CACHED, name, value);
    }

    pub fn remove_cached(&mut self, name: &[u8]) {
        self.batch.remove(&self.database.rows, key(CACHED, name));
    }

    pub fn put_pack(&mut self, pack: PackId, number: u32) {
        self.put(PACK, pack.as_bytes(), &number.to_be_bytes());
        self.put(PACK_BY_NUMBER, &number.to_be_bytes(), pack.as_bytes());
    }

    pub fn remove_pack(&mut self, pack: PackId, number: u32) {
        self.batch.remove(&self.database.rows, key(PACK, pack.as_bytes()));
        self.batch
            .remove(&self.database.rows, key(PACK_BY_NUMBER, &number.to_be_bytes()));
    }

    pub fn put_next_vault(&mut self, next: u32) {
        self.put(META, b"next-vault", &next.to_be_bytes());
    }

    pub fn put_next_pack(&mut self, next: u32) {
        self.put(META, b"next-pack", &next.to_be_bytes());
    }

    pub fn put_unswept(&mut self, unswept: bool) {
        self.put(META, b"unswept", &u32::from(unswept).to_be_bytes());
    }

    pub fn commit(self) -> Result<()> {
        self.batch
            .commit()
            .map_err(|e| convert_error(self.database.path(), e))
    }
}
