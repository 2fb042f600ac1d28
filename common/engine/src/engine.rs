//! The backup engine. Worker threads walk, read, chunk, hash, compress, encrypt and pack data in bounded memory. All
//! network access goes through [`Remote`].
//!
//! `state` holds the data of a run, and `shared` combines it. `inspect`, `content` and `walk` operate on that data, and
//! `worker` runs their tasks.

mod buffers;
mod caches;
mod content;
mod inspect;
mod live;
mod outcome;
mod record_cache;
mod settings;
mod shared;
mod state;
mod stats;
mod walk;
mod worker;

pub use caches::Caches;
pub use content::changed_blocks::ChangedBlocks;
pub use content::parts::JoinedFile;
pub use content::stream::{StreamProducer, StreamWriter};
pub(crate) use inspect::attributes::ancestor_xattrs;
pub use outcome::{Outcome, record_problem};
pub use record_cache::{Keep, RecordCache};
pub use settings::{Levels, Settings, Width};
pub(crate) use state::live_data::LiveData;
pub use stats::{Progress, Stats};
pub use walk::generated::TreeWriter;
pub use walk::received::{Metadata, ReceivedTree};
pub use walk::sorted::{FileHeader, PreviousTree, SortedTree};

use crate::{
    engine::{
        shared::{OwnerIds, Shared},
        state::{
            hard_links::HardLinkTracker,
            listing::NameMemoryUsage,
            packer::Packer,
            queue::{Queue, Task},
            seen_chunks::SeenChunks,
            skipped_mounts::SkippedMounts,
            tree::{Directory, RootEntries},
            xattr_usage::{LargeXattrUsage, RootXattrBudget},
        },
    },
    remote::Remote,
    selection::{MissingRoot, Selection},
};
use buffers::BufferPool;
use content::{density::Density, store_chunk::Sink};
use holdfast_core::{
    Result, fault,
    limits::{LISTED_LEFT_OUT_MAX, UPLOADS_IN_FLIGHT},
};
use holdfast_repo::{Chunker, DirBuilder, Entry, EntryKind, RootTree};
use inspect::{access_times::AccessTimes, mapped_writes::SyncPoint};
use parking_lot::Mutex;
use std::{
    os::unix::ffi::OsStrExt as _,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
};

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
    first_tasks.extend(producer.is_some().then(|| Task::Streams(Arc::clone(&top))));
    shared.queue.push_tasks(first_tasks);
    run_threads(&shared, &Mutex::new(producer));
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
        disruptions: Vec::new(),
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
        gaps: live::torn_files(shared.live.changed),
        busy_server_dirs: shared.live.busy_server_dirs.into_sorted(),
        remote_mounts: shared.live.remote_mounts.into_sorted(),
        server_dirs: shared.live.server_dirs.into_sorted(),
        kits: shared.live.kits.into_sorted(),
        uids,
        gids,
    })
}

/// Runs the worker threads and the threads that upload their packs, until everything is uploaded or a thread fails.
fn run_threads(shared: &Shared, producer: &Mutex<Option<StreamProducer>>) {
    let upload: &(dyn Fn() + Sync) = &|| worker::upload(shared);
    let work: &(dyn Fn() + Sync) = &|| worker::run(shared, producer);
    let span = tracing::Span::current();
    std::thread::scope(|scope| {
        let spawn_thread = |name: String, thread_main| {
            let span = &span;
            let thread = std::thread::Builder::new().name(name);
            thread.spawn_scoped(scope, move || {
                let _guard = StopOnPanic(shared);
                span.in_scope(thread_main);
            })
        };
        let senders = (0..UPLOADS_IN_FLIGHT).map(|n| spawn_thread(format!("send-{n}"), upload));
        let senders: Vec<_> = senders.collect();
        // Tolerate threads that fail to start: the run needs only one sender and one worker.
        let workers: Vec<_> = if senders.iter().any(Result::is_ok) {
            let workers = 0..shared.settings.workers.max(1);
            workers
                .map(|n| spawn_thread(format!("backup-{n}"), work))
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
