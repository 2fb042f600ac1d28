//! The state that all threads of a run share. The types of its fields do not depend on it.

use crate::{
    engine::{
        buffers::BufferPool,
        content::density::Density,
        inspect::{access_times::AccessTimes, mapped_writes::SyncPoint},
        record_cache::RecordCache,
        settings::Settings,
        state::{
            hard_links::HardLinkTracker,
            large_file::PendingStream,
            listing::NameMemoryUsage,
            live_data::LiveData,
            packer::Packer,
            queue::Queue,
            seen_chunks::SeenChunks,
            skipped_mounts::SkippedMounts,
            xattr_usage::{LargeXattrUsage, RootXattrBudget},
        },
        stats::Stats,
    },
    remote::Remote,
};
use holdfast_core::{Fault, Result, fault};
use holdfast_proto::v1::{FileCount, Problem};
use holdfast_repo::{Chunker, EntryKind};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// The state that all threads of a run share.
pub(crate) struct Shared {
    /// Collects [`Outcome::lost`].
    pub(super) lost: Mutex<Vec<(Vec<u8>, String)>>,
    /// Collects [`Outcome::file_counts`].
    pub(super) file_counts: Mutex<Vec<FileCount>>,
    pub(super) density: Density,
    pub(super) live: LiveData,
    pub(super) sync_point: SyncPoint,
    pub(super) settings: Settings,
    pub(super) chunker: Chunker,
    pub(super) remote: Arc<dyn Remote>,
    pub(super) nodes: RecordCache,
    pub(super) signatures: RecordCache,
    pub(super) buffers: BufferPool,
    pub(super) seen_chunks: SeenChunks,
    /// The node of an empty directory, used for mount points and for directories that cannot be listed.
    pub(super) empty_dir: EntryKind,
    pub(super) root_xattr_budget: RootXattrBudget,
    pub(super) large_xattrs: LargeXattrUsage,
    pub(super) hard_links: HardLinkTracker,
    pub(super) access_times: AccessTimes,
    pub(super) name_memory: NameMemoryUsage,
    /// Set if the controllers have reported missing chunks. A cached node is then not assumed to be stored, and is sent
    /// again.
    pub(super) distrust_cache: bool,
    pub(super) packer: Packer,
    pub(super) queue: Queue,
    pub(super) streams: Mutex<Vec<PendingStream>>,
    pub(super) stats: Arc<Stats>,
    pub(super) cancel: Arc<AtomicBool>,
    pub(super) problems: Mutex<Vec<Problem>>,
    /// The number of reported paths that are missing from the trees entirely.
    pub(super) omitted_count: AtomicU64,
    pub(super) skipped_mounts: SkippedMounts,
    pub(super) owners: Mutex<OwnerIds>,
    pub(super) failure: Mutex<Option<Fault>>,
}

/// The user IDs and the group IDs that occur in the trees.
#[derive(Default)]
pub(super) struct OwnerIds {
    pub uids: BTreeSet<u32>,
    pub gids: BTreeSet<u32>,
}

impl Shared {
    /// Stops all threads. Only the first error is kept.
    pub fn fail(&self, error: Fault) {
        self.failure.lock().get_or_insert(error);
        self.cancel.store(true, Ordering::Relaxed);
        self.queue.stop();
        self.packer.stop();
    }

    /// Accounts for bytes that were read, and waits as long as the read rate limit requires.
    pub fn throttle_read(&self, bytes: usize) {
        self.settings.limits.read.pay(bytes, &self.cancel);
    }

    pub fn check_cancelled(&self) -> Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(fault::interrupted("the job was cancelled or its lease expired"));
        }
        Ok(())
    }
}
