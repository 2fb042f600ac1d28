//! Stream tails: for each journal, a file of the frames that are acknowledged but not yet covered by a page.
//!
//! This module keeps one controller's files. `cluster/mirror/stream_mirror.rs` keeps the members' copies equal, and
//! `data/streams.rs` serves agents and readers.
//!
//! **Architecture invariants.** A frame is removed only when the catalog shows that a stored page covers it, or that it has
//! expired. A file that this catalog has never known is not deleted. A damaged file is never presented as complete. See
//! `controller/CLUSTER.md`.

mod coverage;
mod file;
mod sections;
mod state;
mod tail;
mod trimming;

pub(crate) use coverage::{missing_bytes, segment_range, stored_segment};
pub(crate) use file::Reserve;
pub(crate) use state::{RANGES_MAX, TailState, Version, encoded_len};
pub use state::{TailRange, TailSummary};
pub(crate) use tail::{Tail, WriterSlot};
pub(crate) use trimming::{keep_trimmed, trim_now};

use crate::error::{Error, Result};
use file::TailLog;
use holdfast_core::{SourceRef, VaultId, limits};
use holdfast_repo::tail::{TAIL_DIR, TailId};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The directory, in the data directory, that records which tails belong to this catalog.
const CLAIM_DIR: &str = "stream-tails";
/// Maximum number of stream tails on one controller.
const TAILS_MAX: usize = 4096;
/// An operation on an entire file holds up to this many copies of it in memory.
const IN_MEMORY_COPIES: u64 = 3;
/// The size of one [`MemoryBudget`], in MiB.
const BUDGET_MIB: u64 = 4 * (limits::STREAM_TAIL_MAX as u64 >> 20);

/// The map key of a tail: its source, journal generation and vault. It sorts the tails of one journal together. A
/// journal has several tails only if its agent has changed vaults.
type TailKey = (SourceRef, u64, VaultId);

/// The stream tails of this controller. They outlive each tenure, which is one period of leadership.
pub(crate) struct StreamTails {
    store: PathBuf,
    claims: PathBuf,
    tails: Mutex<BTreeMap<TailKey, Arc<Tail>>>,
    /// The budget for rewrites and for copies between members.
    pub internal: MemoryBudget,
    /// A separate budget for clients, so that a slow client does not delay internal work.
    pub readers: MemoryBudget,
    /// Wakes the trimming task.
    pub wake: Notify,
}

impl StreamTails {
    /// Reads and checks every tail. Blocks on the disk.
    pub(crate) fn load(store: &Path, data_dir: &Path) -> Result<Self> {
        let tails = Self {
            store: store.to_owned(),
            claims: data_dir.join(CLAIM_DIR),
            tails: Mutex::default(),
            internal: MemoryBudget::new(),
            readers: MemoryBudget::new(),
            wake: Notify::new(),
        };
        let mut ids = list(&store.join(TAIL_DIR))?;
        ids.extend(list(&tails.claims)?);
        for id in ids {
            let mut log = TailLog::new(id.clone(), store, &tails.claims);
            log.load()?;
            log.sync_loaded();
            tails.tails.lock().insert(key(&id), Tail::new(id, log));
        }
        Ok(tails)
    }

    pub(crate) fn get(&self, id: &TailId) -> Option<Arc<Tail>> {
        self.tails.lock().get(&key(id)).cloned()
    }

    /// The tail with that ID, which may have no file yet.
    pub(crate) fn entry(&self, id: &TailId) -> Result<Arc<Tail>> {
        let mut tails = self.tails.lock();
        if let Some(tail) = tails.get(&key(id)) {
            return Ok(Arc::clone(tail));
        }
        if tails.len() >= TAILS_MAX {
            return Err(Error::too_large(format!(
                "the controllers support at most {TAILS_MAX} streamed journals; delete unused sources"
            )));
        }
        let tail = Tail::new(id.clone(), TailLog::new(id.clone(), &self.store, &self.claims));
        tails.insert(key(id), Arc::clone(&tail));
        Ok(tail)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Tail>> {
        self.tails.lock().values().cloned().collect()
    }

    pub(crate) fn has_damage(&self) -> bool {
        self.tails.lock().values().any(|tail| tail.is_damaged())
    }

    /// Summarises the tail of a journal, without disk I/O.
    pub(crate) fn summary(&self, source: &SourceRef, generation: u64) -> Option<TailSummary> {
        // The lowest and highest vault IDs bound all tails of the journal.
        let bound = |byte| (source.clone(), generation, VaultId([byte; 16]));
        let tails = self.tails.lock();
        let summaries = tails
            .range(bound(0)..=bound(u8::MAX))
            .filter_map(|(_, tail)| tail.summary());
        summaries.max_by_key(|summary| summary.last_time)
    }

    /// Forgets the tails that have no file and are not in use.
    fn forget_unused(&self) {
        self.tails
            .lock()
            .retain(|_, tail| Arc::strong_count(tail) > 1 || tail.exists());
    }
}

/// Bounds the memory used by operations on entire files.
pub(crate) struct MemoryBudget(Arc<Semaphore>);

impl MemoryBudget {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_MIB as usize)))
    }

    /// Waits until a file of that length may be held in memory. A task must not hold two permits.
    pub(crate) async fn take(&self, len: u64) -> Result<OwnedSemaphorePermit> {
        let mib = ((len.saturating_mul(IN_MEMORY_COPIES) >> 20) + 1).min(BUDGET_MIB);
        let permit = Arc::clone(&self.0).acquire_many_owned(mib as u32).await;
        permit.map_err(|error| Error::Internal(error.to_string()))
    }
}

fn key(id: &TailId) -> TailKey {
    (id.source.clone(), id.generation, id.vault)
}

/// The IDs of the tails that have a file in `dir`.
fn list(dir: &Path) -> Result<BTreeSet<TailId>> {
    let failed = |error| Error::io("list", dir, error);
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries.map_err(failed)?,
    };
    let mut ids = BTreeSet::new();
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        ids.extend(name.to_str().and_then(TailId::from_file_name));
    }
    Ok(ids)
}
