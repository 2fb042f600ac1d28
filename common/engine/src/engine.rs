//! The backup engine. Worker threads walk, read, chunk, hash, compress, encrypt and pack data in bounded memory. All
//! network access goes through [`Remote`].

mod buffers;
mod content;
mod inspect;
mod live;
mod queue;
mod record_cache;
mod stats;
mod walk;
mod worker;

pub use content::changed_blocks::ChangedBlocks;
pub use content::parts::JoinedFile;
pub use content::stream::{StreamProducer, StreamWriter};
pub(crate) use inspect::attributes::ancestor_xattrs;
pub use record_cache::{Keep, RecordCache};
pub use stats::{Progress, Stats};
pub use walk::generated::TreeWriter;
pub use walk::received::{Metadata, ReceivedTree};
pub use walk::sorted::{FileHeader, PreviousTree, SortedTree};

use crate::{
    limits::JobLimits,
    remote::Remote,
    selection::{MissingRoot, Selection},
};
use buffers::BufferPool;
use content::{
    density::Density,
    hard_links::HardLinkTracker,
    packer::{self, Packer},
    store_chunk::{SeenChunks, Sink},
    stream::PendingStream,
};
use holdfast_core::{
    ChunkId, Fault, Result, fault,
    limits::{LISTED_LEFT_OUT_MAX, LISTED_PROBLEMS_MAX, PROBLEM_TEXT_MAX, UPLOADS_IN_FLIGHT},
};
use holdfast_job::stored::PathProblem;
use holdfast_policy::{Measures, items::Inventory};
use holdfast_proto::v1::{FileCount, Problem, WalRange};
use holdfast_repo::{Chunker, DirBuilder, Entry, EntryKind, RootTree, VaultKeys};
use inspect::{
    access_times::AccessTimes,
    attributes::{LargeXattrUsage, RootXattrBudget},
    mapped_writes::SyncPoint,
};
pub(crate) use live::LiveData;
use parking_lot::Mutex;
use queue::{Queue, Task};
use std::{
    collections::{BTreeSet, HashSet},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use walk::{
    directory::{Directory, RootEntries},
    left_out::SkippedMounts,
    listing::{NAME_BYTES_MAX, NameMemoryUsage},
};

/// The inputs of one engine run.
pub struct Settings {
    /// The vault's keys.
    pub keys: Arc<VaultKeys>,
    /// The roots and rules that select the files to read.
    pub selection: Arc<Selection>,
    /// Trees of the parent snapshot.
    pub parent: Vec<RootTree>,
    /// Whether the parent snapshot was taken on this host. Only then does matching metadata show that a file is
    /// unchanged.
    pub is_parent_of_here: bool,
    /// The number of worker threads; at least 1.
    pub workers: usize,
    /// The compression levels.
    pub levels: Levels,
    /// Chunks that an earlier pass of this backup assumed to be stored, but that the controllers reported as missing
    /// when it tried to commit.
    pub missing: HashSet<ChunkId>,
    /// The job's resource limits, which may change during the run.
    pub limits: Arc<JobLimits>,
    /// Memory limits for directories with many entries.
    pub width: Width,
    /// Maximum number of chunks from which one segment of a file that is rewritten in place is assembled. With 1, a
    /// changed segment is always stored in full.
    pub segment_chunks: usize,
}

/// The zstd compression levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Levels {
    /// The level for content-defined chunks and for tree nodes.
    pub content: i32,
    /// The level for full segments of files that are rewritten in place. Later changes to them are stored as patches,
    /// at the `content` level.
    pub segments: i32,
}

/// Limits how much of a large directory is held in memory at once. The limits affect memory use and processing order,
/// but never the snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Width {
    /// Maximum number of entries per section, a run of consecutive entries that are processed together. Each directory
    /// on the current path has at most four open sections.
    pub section: usize,
    /// Maximum bytes of entry names that all open directories hold together. A directory whose names do not fit is
    /// listed more than once.
    pub names_held: usize,
}

impl Default for Width {
    fn default() -> Self {
        Self {
            section: SECTION_LEN,
            names_held: NAME_BYTES_MAX,
        }
    }
}

/// The default section length, which takes about 1.5 MiB of entries. Most directories fit in one section, and few nodes
/// of the parent snapshot are read twice because they span two sections.
const SECTION_LEN: usize = 4096;

/// The local caches that earlier runs have written. Both may be empty.
pub struct Caches {
    /// The sealed nodes of the parent snapshot.
    pub nodes: RecordCache,
    /// The signatures of segments, for computing deltas.
    pub signatures: RecordCache,
}

impl Caches {
    /// Opens the caches of one source; `path` is the stem of their file names. Without a parent snapshot, no cached
    /// node is known to be stored, so the node cache starts empty.
    pub fn open(path: &Path, has_parent: bool) -> Self {
        Self::open_within(path, has_parent, SIGNATURE_CACHE_MAX)
    }

    /// As [`Self::open`], for a database whose trees in the parent snapshot are `parent`. An increment needs a signature
    /// for each segment, so the signature cache grows with the database.
    pub(crate) fn open_for_database(path: &Path, parent: &[RootTree]) -> Self {
        let sizes = parent.iter().map(|tree| match tree.entry.kind {
            EntryKind::Dir { bytes, .. } => bytes,
            _ => 0,
        });
        // Signatures take 1/256 of the data. The rest of the space holds outdated ones until the next compaction.
        let wanted = sizes
            .reduce(u64::saturating_add)
            .map_or(u64::MAX, |bytes| bytes / 256 * 3);
        let max = wanted.clamp(SIGNATURE_CACHE_MAX, DATABASE_SIGNATURES_MAX);
        Self::open_within(path, !parent.is_empty(), max)
    }

    fn open_within(path: &Path, has_parent: bool, signatures_max: u64) -> Self {
        let (nodes, signatures) = (path.with_extension("nodes"), path.with_extension("signatures"));
        if !has_parent {
            let _ = std::fs::remove_file(&nodes);
        }
        Self {
            nodes: RecordCache::open(&nodes, Keep::Used, NODE_CACHE_MAX),
            signatures: RecordCache::open(&signatures, Keep::Newest, signatures_max),
        }
    }
}

/// Maximum size of the node cache in bytes. Nodes that do not fit are fetched from the controllers.
const NODE_CACHE_MAX: u64 = 1 << 30;
/// Maximum size of the signature cache in bytes, enough for 256 GiB of files that are rewritten in place. A changed
/// segment without a cached signature is stored in full.
const SIGNATURE_CACHE_MAX: u64 = 1 << 30;
/// The same for a database, enough for 880 GiB. The cache's index has no space for more records.
const DATABASE_SIGNATURES_MAX: u64 = 7 << 29;

/// Counts a path that could not be read, and adds it to `problems` unless the list is full.
pub fn record_problem(stats: &Stats, problems: &mut Vec<Problem>, mut path: Vec<u8>, reason: &str) {
    stats::add(&stats.unreadable, 1);
    // The controller learns of an unusable database only from this list.
    if PathProblem::of(reason) == PathProblem::UnusableDatabase {
        problems.truncate(LISTED_PROBLEMS_MAX - 1);
    }
    if problems.len() < LISTED_PROBLEMS_MAX {
        path.truncate(PROBLEM_TEXT_MAX);
        problems.push(Problem {
            path: path.into(),
            reason: reason.to_owned(),
        });
    }
}

/// The result of an engine run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The path and reason of each problem that affects data which the previous backup contained.
    pub lost: Vec<(Vec<u8>, String)>,
    /// File counts of mount points, and of directories that have lost their files. The controller uses them to track
    /// losses.
    pub file_counts: Vec<FileCount>,
    /// The new trees.
    pub trees: Vec<RootTree>,
    /// The paths that could not be read. The list is capped; the count in the statistics is exact.
    pub problems: Vec<Problem>,
    /// The number of unreadable paths that are missing from the trees entirely. A directory counts as one.
    pub left_out: u64,
    /// The mount points that were skipped on purpose, and the uncovered targets of links. The list is capped.
    pub mounts_left_out: Vec<Problem>,
    /// The exclude patterns that had no effect. The list is capped.
    pub unused_excludes: Vec<String>,
    /// The files that were stored although they changed during the read. The list is capped.
    pub changed: Vec<Vec<u8>>,
    /// The directories that a running database server appears to use. The list is capped.
    pub server_dirs: Vec<Vec<u8>>,
    /// The user IDs that occur in the trees.
    pub uids: BTreeSet<u32>,
    /// The group IDs that occur in the trees.
    pub gids: BTreeSet<u32>,
    /// For a PostgreSQL cluster, the WAL range that makes the backup consistent.
    pub wal: Option<WalRange>,
    /// Whether only the data that the source's log names was read. The code for the source's kind sets this.
    pub is_increment: bool,
    /// Whether a change was found that earlier increments had missed. The code for the source's kind sets this.
    pub found_missed_changes: bool,
    /// The input of anomaly detection. The number of items is added later, by the code for the source's kind.
    pub measures: Measures,
    /// The items whose loss the controller tracks. They are added later, by the code for the source's kind.
    pub inventory: Option<Inventory>,
}

/// The state that all threads of a run share.
pub(crate) struct Shared {
    /// Collects [`Outcome::lost`].
    lost: Mutex<Vec<(Vec<u8>, String)>>,
    /// Collects [`Outcome::file_counts`].
    file_counts: Mutex<Vec<FileCount>>,
    density: Density,
    live: LiveData,
    sync_point: SyncPoint,
    settings: Settings,
    chunker: Chunker,
    remote: Arc<dyn Remote>,
    nodes: RecordCache,
    signatures: RecordCache,
    buffers: BufferPool,
    seen_chunks: SeenChunks,
    /// The node of an empty directory, used for mount points and for directories that cannot be listed.
    empty_dir: EntryKind,
    root_xattr_budget: RootXattrBudget,
    large_xattrs: LargeXattrUsage,
    hard_links: HardLinkTracker,
    access_times: AccessTimes,
    name_memory: NameMemoryUsage,
    /// Set if the controllers have reported missing chunks. A cached node is then not assumed to be stored, and is sent
    /// again.
    distrust_cache: bool,
    packer: Packer,
    queue: Queue,
    streams: Mutex<Vec<PendingStream>>,
    stats: Arc<Stats>,
    cancel: Arc<AtomicBool>,
    problems: Mutex<Vec<Problem>>,
    /// The number of reported paths that are missing from the trees entirely.
    omitted_count: AtomicU64,
    skipped_mounts: SkippedMounts,
    owners: Mutex<OwnerIds>,
    failure: Mutex<Option<Fault>>,
}

/// The user IDs and the group IDs that occur in the trees.
#[derive(Default)]
struct OwnerIds {
    uids: BTreeSet<u32>,
    gids: BTreeSet<u32>,
}

impl Shared {
    /// Stops all threads. Only the first error is kept.
    fn fail(&self, error: Fault) {
        self.failure.lock().get_or_insert(error);
        self.cancel.store(true, Ordering::Relaxed);
        self.queue.stop();
        self.packer.stop();
    }

    /// Accounts for bytes that were read, and waits as long as the read rate limit requires.
    fn throttle_read(&self, bytes: usize) {
        self.settings.limits.read.pay(bytes, &self.cancel);
    }

    fn check_cancelled(&self) -> Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(fault::interrupted("the job was cancelled or its lease expired"));
        }
        Ok(())
    }
}

/// Backs up the selection, and returns once the last pack is acknowledged.
///
/// Another thread may set `cancel` at any time; the run then fails with `Interrupted`.
pub fn run(
    settings: Settings,
    remote: Arc<dyn Remote>,
    caches: Caches,
    stats: Arc<Stats>,
    cancel: Arc<AtomicBool>,
) -> Result<Outcome> {
    run_with_streams(settings, None, remote, caches, stats, cancel)
}

/// As [`run`], and also stores the streams that `producer` writes. Their trees follow the selection's.
pub fn run_with_streams(
    settings: Settings,
    producer: Option<StreamProducer>,
    remote: Arc<dyn Remote>,
    caches: Caches,
    stats: Arc<Stats>,
    cancel: Arc<AtomicBool>,
) -> Result<Outcome> {
    run_in_agent(
        settings,
        producer,
        LiveData::default(),
        remote,
        caches,
        stats,
        cancel,
    )
}

/// As [`run_with_streams`]. With [`LiveData::for_pass`], each SQLite database is stored as one
/// consistent file. That requires the running program to be the agent, which starts itself to make the copies.
pub(crate) fn run_in_agent(
    settings: Settings,
    producer: Option<StreamProducer>,
    live: LiveData,
    remote: Arc<dyn Remote>,
    caches: Caches,
    stats: Arc<Stats>,
    cancel: Arc<AtomicBool>,
) -> Result<Outcome> {
    let empty = DirBuilder::new(Arc::clone(&settings.keys)).finish()?;
    let shared = Shared {
        sync_point: SyncPoint::sync_roots(&settings.selection),
        density: Density::default(),
        live,
        lost: Mutex::default(),
        file_counts: Mutex::default(),
        seen_chunks: SeenChunks::default(),
        root_xattr_budget: RootXattrBudget::default(),
        large_xattrs: LargeXattrUsage::default(),
        hard_links: HardLinkTracker::default(),
        access_times: AccessTimes::default(),
        name_memory: NameMemoryUsage::default(),
        empty_dir: EntryKind::Dir {
            node: empty.id,
            files: 0,
            bytes: 0,
        },
        distrust_cache: !settings.missing.is_empty(),
        chunker: Chunker::new(settings.keys.gear_key()),
        packer: Packer::new(settings.keys.vault()),
        queue: Queue::default(),
        streams: Mutex::default(),
        remote,
        nodes: caches.nodes,
        signatures: caches.signatures,
        buffers: BufferPool::default(),
        stats,
        cancel,
        problems: Mutex::default(),
        omitted_count: AtomicU64::default(),
        skipped_mounts: SkippedMounts::default(),
        owners: Mutex::default(),
        failure: Mutex::default(),
        settings,
    };
    // Store the empty directory's node first, so that any entry can refer to it.
    let mut sink = Sink::new(&shared)?;
    for node in empty.nodes {
        sink.store_node(&shared, node)?;
    }
    drop(sink);
    // Report the roots that could not be opened.
    for MissingRoot { path, reason } in &shared.settings.selection.missing {
        stats::add(&shared.omitted_count, 1);
        let (path, reason) = (path.as_os_str().as_bytes().to_vec(), reason.to_string());
        record_problem(&shared.stats, &mut shared.problems.lock(), path, &reason);
    }
    // Walk the roots, which are the entries of a virtual top directory.
    let (top, mut first_tasks) = Directory::top(&shared);
    first_tasks.extend(producer.map(|producer| Task::Streams(Arc::clone(&top), producer)));
    shared.queue.push_tasks(first_tasks);
    run_threads(&shared);
    if let Some(error) = shared.failure.lock().take() {
        return Err(error);
    }
    shared.check_cancelled()?;
    let entries = top
        .take_finished()
        .ok_or_else(|| fault::internal("the directory scan did not finish"))?;
    live::check_unmerged(&shared);
    into_outcome(shared, entries)
}

/// Finishes the caches and streams of a successful run, and collects its results.
fn into_outcome(shared: Shared, entries: RootEntries) -> Result<Outcome> {
    shared.nodes.finish();
    shared.signatures.finish();
    let mut trees = pair_with_paths(&shared.settings.selection, entries);
    for stream in shared.streams.into_inner() {
        trees.push(stream.finish()?);
    }
    let OwnerIds { uids, gids } = std::mem::take(&mut *shared.owners.lock());
    let problems = std::mem::take(&mut *shared.problems.lock());
    let unused = shared.settings.selection.unused_excludes();
    let unused = unused.into_iter().take(LISTED_LEFT_OUT_MAX);
    let lost = std::mem::take(&mut *shared.lost.lock());
    let file_counts = std::mem::take(&mut *shared.file_counts.lock());
    Ok(Outcome {
        wal: None,
        is_increment: false,
        found_missed_changes: false,
        measures: shared.density.into_measures(),
        inventory: None,
        trees,
        lost,
        file_counts,
        problems,
        left_out: shared.omitted_count.into_inner(),
        mounts_left_out: shared.skipped_mounts.take(),
        unused_excludes: unused.map(str::to_owned).collect(),
        changed: shared.live.changed.into_sorted(),
        server_dirs: shared.live.server_dirs.into_sorted(),
        uids,
        gids,
    })
}

/// Runs the worker threads and the threads that upload their packs, until everything is uploaded or a thread fails.
fn run_threads(shared: &Shared) {
    let span = tracing::Span::current();
    std::thread::scope(|scope| {
        let spawn_thread = |name: String, thread_main: fn(&Shared)| {
            let span = &span;
            let thread = std::thread::Builder::new().name(name);
            thread.spawn_scoped(scope, move || {
                let _guard = StopOnPanic(shared);
                span.in_scope(|| thread_main(shared));
            })
        };
        let senders = (0..UPLOADS_IN_FLIGHT).map(|n| spawn_thread(format!("send-{n}"), packer::run));
        let senders: Vec<_> = senders.collect();
        // Tolerate threads that fail to start: the run needs only one sender and one worker.
        let workers: Vec<_> = if senders.iter().any(Result::is_ok) {
            let workers = 0..shared.settings.workers.max(1);
            workers
                .map(|n| spawn_thread(format!("backup-{n}"), worker::run))
                .collect()
        } else {
            Vec::new()
        };
        if !workers.iter().any(Result::is_ok) {
            let failed = senders
                .iter()
                .chain(&workers)
                .find_map(|thread| thread.as_ref().err());
            let cause = failed.map_or_else(String::new, |error| format!(": {error}"));
            shared.fail(fault::internal(format!("cannot start a thread{cause}")));
        }
        // A thread that panicked has already recorded the failure and stopped the others.
        for worker in workers.into_iter().flatten() {
            let _ = worker.join();
        }
        shared.packer.close();
        for sender in senders.into_iter().flatten() {
            let _ = sender.join();
        }
    });
}

/// Stops the other threads when a thread panics, because they would otherwise wait for it forever.
struct StopOnPanic<'s>(&'s Shared);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let name = std::thread::current().name().unwrap_or_default().to_owned();
            self.0
                .fail(fault::internal(format!("thread {name} failed; see the log")));
        }
    }
}

/// Builds the trees from the finished root entries, in the order of the roots. A root that could not be read has no
/// tree.
fn pair_with_paths(selection: &Selection, entries: RootEntries) -> Vec<RootTree> {
    let paths = selection.roots.iter().map(|root| root.path.clone());
    paths
        .zip(entries)
        .filter_map(|(path, entry)| entry.map(|entry| (path, entry)))
        .map(|(path, entry)| RootTree {
            path,
            entry: Entry {
                name: Vec::new(),
                ..entry
            },
        })
        .collect()
}
