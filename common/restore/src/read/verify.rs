//! Verifies snapshots by reading all blobs that they reference. Nothing is written.

use crate::{
    BlobOpener, ChunkReader, Progress, RestoreError, Result, Snapshot,
    bounds::{CONTENT_IN_FLIGHT, REGION_BYTES},
    path::PathLink,
    pool::{Pool, worker_count},
    read::{
        content::{PartsCache, SegmentReader, fetch_len},
        file_segments::{self, SegmentVisitor},
        walk::{self, Visitor},
        wanted::Wanted,
    },
    report::{ProblemList, Problems},
};
use holdfast_core::{ChunkId, IdSet, limits::IDS_PER_QUERY};
use holdfast_repo::{Entry, EntryKind, RootTree, Segment};
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

/// The IDs that were already visited. Only twelve bytes of each are compared (a two-byte prefix and ten more), which is
/// enough unless IDs were crafted to collide.
type SeenIds = IdSet<10>;

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Nodes that were opened and checked.
    pub nodes: u64,
    /// Data chunks that were opened and checked.
    pub chunks: u64,
    /// Total uncompressed size of those chunks.
    pub bytes: u64,
    /// Damaged or missing blobs, each with the first path that needs it.
    pub findings: Problems,
}

/// Verifies snapshots of one vault. Blobs that several snapshots share are read once.
pub struct Verifier {
    read_data: bool,
    progress: Arc<Progress>,
    cancel: Arc<AtomicBool>,
    seen: Arc<Mutex<SeenIds>>,
}

impl Verifier {
    /// Creates a verifier that reads nodes, and also file data if `read_data` is set. Set `cancel` to stop it.
    pub fn new(read_data: bool, progress: Arc<Progress>, cancel: Arc<AtomicBool>) -> Self {
        Self {
            read_data,
            progress,
            cancel,
            seen: Arc::default(),
        }
    }

    /// Verifies one snapshot, skipping the blobs that it shares with snapshots verified earlier.
    ///
    /// # Errors
    /// `Interrupted` if cancelled, or the error of an unavailable blob source. Damage is reported as a finding and not
    /// as an error.
    pub async fn verify(&self, snapshot: &Snapshot) -> Result<VerifyReport> {
        let trees = snapshot.root().sealed.trees.clone();
        let (read_data, progress) = (self.read_data, Arc::clone(&self.progress));
        let (cancel, seen) = (Arc::clone(&self.cancel), Arc::clone(&self.seen));
        let reader = snapshot.reader().clone();
        let guard = CancelOnDrop(Some(Arc::clone(&self.cancel)));
        let report = snapshot
            .reader()
            .blocking(move |opener| {
                verify_trees(opener, &reader, &trees, read_data, &progress, &cancel, &seen)
            })
            .await;
        guard.disarm();
        report
    }
}

/// Stops blocking work when the future that waits for it is dropped.
pub struct CancelOnDrop(pub Option<Arc<AtomicBool>>);

impl CancelOnDrop {
    /// Lets the guard be dropped without cancelling, once the work has finished.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(cancel) = &self.0 {
            cancel.store(true, Relaxed);
        }
    }
}

/// Segments to read, each with the file that needs it.
type Batch = Vec<(Segment, PathLink)>;

#[derive(Default)]
struct Counters {
    nodes: AtomicU64,
    chunks: AtomicU64,
    bytes: AtomicU64,
    findings: ProblemList,
}

fn verify_trees(
    opener: &mut BlobOpener,
    reader: &ChunkReader,
    trees: &[RootTree],
    read_data: bool,
    progress: &Progress,
    cancel: &AtomicBool,
    seen: &Mutex<SeenIds>,
) -> Result<VerifyReport> {
    let counters = Counters::default();
    for tree in trees {
        match tree.entry.kind {
            EntryKind::Dir { files, bytes, .. } => progress.add_totals(files, bytes),
            _ => progress.add_totals(1, tree.entry.size()),
        }
    }
    let threads = worker_count();
    let cache = Arc::new(PartsCache::default());
    let work = |state: &mut (SegmentReader, Vec<u8>), batch: Batch, pool: &Pool<'_, Batch>| {
        let _reservation = pool.reserve(fetch_len(batch.iter().map(|(segment, _)| segment)));
        verify_batch(state, batch, &counters, progress)
    };
    Pool::run(
        threads,
        threads,
        CONTENT_IN_FLIGHT,
        cancel,
        || Ok((SegmentReader::new(reader, Arc::clone(&cache))?, Vec::new())),
        work,
        |pool| {
            let mut scan = Scan {
                pool,
                counters: &counters,
                seen,
                read_data,
                batch: Vec::new(),
                batch_bytes: 0,
                progress,
            };
            for tree in trees {
                let path = PathLink::root(&tree.path);
                if let EntryKind::Dir { node, .. } = tree.entry.kind {
                    walk::walk(opener, path, node, Wanted::All, &mut scan)?;
                } else {
                    // The tree is a single entry, such as a file.
                    scan.file(opener, &tree.entry, &path)?;
                }
            }
            scan.flush()
        },
    )?;
    Ok(VerifyReport {
        nodes: counters.nodes.load(Relaxed),
        chunks: counters.chunks.load(Relaxed),
        bytes: counters.bytes.load(Relaxed),
        findings: counters.findings.take(),
    })
}

/// Reads a batch of segments and records those that are damaged.
fn verify_batch(
    (reader, raw): &mut (SegmentReader, Vec<u8>),
    batch: Batch,
    counters: &Counters,
    progress: &Progress,
) -> Result<()> {
    let fetched = reader.fetch(batch.iter().map(|(segment, _)| segment))?;
    for (segment, path) in batch {
        match reader.read(&segment, &fetched, raw) {
            Ok(()) => {
                counters.chunks.fetch_add(1, Relaxed);
                counters.bytes.fetch_add(segment.len(), Relaxed);
            }
            Err(error) if error.is_local() => counters.findings.add(path.path(), &error),
            Err(error) => return Err(error),
        }
        progress.add_bytes(segment.len());
    }
    Ok(())
}

/// Walks the nodes and queues their chunks for the worker pool.
struct Scan<'s> {
    pool: &'s Pool<'s, Batch>,
    counters: &'s Counters,
    seen: &'s Mutex<SeenIds>,
    read_data: bool,
    batch: Batch,
    batch_bytes: usize,
    progress: &'s Progress,
}

impl Scan<'_> {
    /// Records a visit to a blob, and returns whether it is the first.
    fn first_visit(&self, id: &ChunkId) -> bool {
        self.seen.lock().insert(id)
    }

    fn file(&mut self, opener: &mut BlobOpener, entry: &Entry, path: &PathLink) -> Result<()> {
        if let EntryKind::File { size, content, .. } = &entry.kind {
            let mut chunks = FileScan { scan: self, path };
            match file_segments::visit(opener, content, *size, &mut chunks) {
                Err(error) if error.is_local() => self.counters.findings.add(path.path(), &error),
                outcome => outcome?,
            }
            self.progress.add_files(1);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.batch_bytes = 0;
        let batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            Ok(())
        } else {
            self.pool.push(batch)
        }
    }
}

/// Queues the segments of one file that were not visited before.
struct FileScan<'f, 's> {
    scan: &'f mut Scan<'s>,
    path: &'f PathLink,
}

impl SegmentVisitor for FileScan<'_, '_> {
    fn segment(&mut self, _offset: u64, segment: Segment) -> Result<()> {
        let scan = &mut *self.scan;
        if !scan.read_data {
            return Ok(());
        }
        let is_new = match &segment {
            Segment::Whole(chunk) => scan.first_visit(&chunk.id),
            // Verified parts do not prove that the assembled segment is correct, and neither does an identical whole
            // chunk. Inverting the hash gives the segment its own key in `seen`.
            Segment::Parts(parts) => scan.first_visit(&ChunkId(parts.hash.0.map(|byte| !byte))),
            Segment::Hole(_) => false,
        };
        if !is_new {
            return Ok(());
        }
        scan.batch_bytes += segment.len() as usize;
        scan.batch.push((segment, self.path.clone()));
        if scan.batch_bytes >= REGION_BYTES || scan.batch.len() >= IDS_PER_QUERY {
            scan.flush()
        } else {
            Ok(())
        }
    }

    fn descend(&mut self, node: &ChunkId) -> bool {
        let is_new = self.scan.first_visit(node);
        self.scan.counters.nodes.fetch_add(is_new.into(), Relaxed);
        is_new
    }

    fn damaged(&mut self, _node: ChunkId, error: RestoreError) -> Result<()> {
        // `descend` has already counted this node as checked.
        self.scan.counters.nodes.fetch_sub(1, Relaxed);
        self.scan.counters.findings.add(self.path.path(), &error);
        Ok(())
    }
}

impl Visitor for Scan<'_> {
    type Dir = PathLink;

    fn enter(&mut self, parent: &PathLink, entry: &Entry, _: bool) -> Result<Option<PathLink>> {
        Ok(Some(parent.below(&entry.name)))
    }

    fn entry(&mut self, opener: &mut BlobOpener, dir: &PathLink, entry: Entry) -> Result<()> {
        if matches!(entry.kind, EntryKind::File { .. }) {
            let path = dir.below(&entry.name);
            self.file(opener, &entry, &path)?;
        }
        Ok(())
    }

    fn damaged(&mut self, dir: &PathLink, _node: ChunkId, error: RestoreError) -> Result<()> {
        // `descend` has already counted this node as checked.
        self.counters.nodes.fetch_sub(1, Relaxed);
        self.counters.findings.add(dir.path(), &error);
        Ok(())
    }

    fn descend(&mut self, node: &ChunkId) -> bool {
        let is_new = self.first_visit(node);
        self.counters.nodes.fetch_add(is_new.into(), Relaxed);
        is_new
    }

    fn check(&self) -> Result<()> {
        self.pool.check()
    }
}
