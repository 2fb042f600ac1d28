//! openraft's log storage. A single thread does all writes. It stops the process when the disk fails, because a node
//! that cannot trust its log must not vote.

use super::{
    frame,
    log::{self, Log},
    types::{Entry, TypeConfig, Vote},
};
use crate::{
    error::{Error, Result},
    store::LogId,
};
use holdfast_core::{ErrorKind, HasKind, message};
use openraft::{
    LogIdOptionExt as _, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use std::{
    fmt::Debug,
    fs::{File, OpenOptions},
    io,
    ops::{Bound, RangeBounds},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// Capacity of the write queue. openraft waits for each write before it requests the next.
const QUEUE_CAPACITY: usize = 1;
/// Maximum number of entries read at a time.
const READ_BATCH_ENTRIES: u64 = 512;
/// A batch for a follower ends after this many bytes, so that a slow link makes steady progress.
const READ_BATCH_BYTES: usize = 128 * 1024;
/// Pause before a write to a full disk is retried.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);

/// A request to the writer thread.
enum Op {
    /// Appends encoded entries.
    Append(Vec<(LogId, Vec<u8>)>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this one.
    Purge(LogId),
    /// Stores this node's vote.
    Vote(Vote),
}

/// A request, and the channel that reports when its result is on disk.
type Submitted = (Op, oneshot::Sender<()>);

/// State shared by the readers and the writer. Critical sections are short, and only the writer does I/O in them.
struct Shared {
    log: Mutex<Log>,
    written_bytes: AtomicU64,
    disk_full: AtomicBool,
    sync_millis: AtomicU64,
}

/// openraft's view of the log of this node.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    ops: mpsc::Sender<Submitted>,
    vote_path: PathBuf,
    /// The file that holds the commit index; see `save_committed`.
    committed_file: Arc<File>,
    committed_path: PathBuf,
}

impl LogStore {
    /// Opens the log, vote and committed files in `dir` and starts the writer thread, which exits when the last handle
    /// is dropped.
    ///
    /// # Errors
    /// `Corrupt` when acknowledged data is damaged or missing.
    pub fn open(dir: &Path) -> Result<Self> {
        crate::durable::create_dir(dir)?;
        let log = Log::open(&dir.join("log"))?;
        let committed_path = dir.join("committed");
        let committed = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&committed_path)
            .map_err(|e| Error::io("open", &committed_path, e))?;
        let vote_path = dir.join("vote");
        // Detect a damaged vote file now rather than during an election.
        log::read_small::<Vote>(&vote_path)?;
        let last = log.last();
        let shared = Arc::new(Shared {
            log: Mutex::new(log),
            written_bytes: AtomicU64::new(0),
            disk_full: AtomicBool::new(false),
            sync_millis: AtomicU64::new(0),
        });
        let (ops, queue) = mpsc::channel(QUEUE_CAPACITY);
        let writer = Writer {
            shared: shared.clone(),
            queue,
            vote_path: vote_path.clone(),
        };
        std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || writer.run())
            .map_err(|e| Error::io("start the log thread for", dir, e))?;
        let store = Self {
            shared,
            ops,
            vote_path,
            committed_file: Arc::new(committed),
            committed_path,
        };
        if let Some(committed) = store.load_committed()
            && last.is_none_or(|last| last.index < committed.index)
        {
            return Err(Error::corrupt(
                "the Raft log",
                format!(
                    "entry {} was committed, but the log ends before it; restore the node from its peers or a backup",
                    committed.index
                ),
            ));
        }
        Ok(store)
    }

    /// Bytes of entries written since the process started.
    pub fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of the log on disk.
    pub fn len_bytes(&self) -> u64 {
        self.shared.log.lock().len_bytes()
    }

    /// See [`Log::purged`].
    pub(super) fn purged(&self) -> Option<LogId> {
        self.shared.log.lock().purged()
    }

    /// Duration of the last append, including its sync.
    pub fn sync_millis(&self) -> u64 {
        self.shared.sync_millis.load(Ordering::Relaxed)
    }

    /// See [`Log::level`].
    pub fn level(&self) -> u8 {
        self.shared.log.lock().level()
    }

    /// See [`Log::raise_level`]. Blocks on the disk.
    pub fn raise_level(&self, level: u8) -> Result<()> {
        self.shared.log.lock().raise_level(level)
    }

    /// See [`Log::require_level`]. Blocks on the disk.
    pub(super) fn require_level(&self, level: u8) -> Result<()> {
        self.shared.log.lock().require_level(level)
    }

    pub(super) fn is_disk_nearly_full(&self) -> bool {
        self.is_disk_full() || super::reserve::is_nearly_full(&self.committed_path)
    }

    /// Whether appends are blocked because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.shared.disk_full.load(Ordering::Relaxed)
    }

    /// Truncates the uncommitted entries if the log has a different entry at the index of `snapshot`, the last entry of an
    /// installed Raft snapshot. openraft does the same during an installation, but refuses to start if a crash
    /// prevented that.
    ///
    /// No committed entry is lost: the snapshot covers those up to its index, and an entry that follows a conflicting one
    /// can never be committed. A conflict with a committed entry is corruption, so the log is then left unchanged.
    pub(super) async fn truncate_conflict(&self, snapshot: LogId) -> io::Result<()> {
        let index = snapshot.index;
        let places = self.with_log(move |log| log.places(index..index + 1)).await?;
        let has_conflict = places
            .iter()
            .any(|(_, place)| read_entry(place).log_id != snapshot);
        let first_uncommitted = self.load_committed().next_index();
        if has_conflict && first_uncommitted <= index {
            tracing::warn!(
                index,
                "truncating Raft entries that conflict with the catalog snapshot"
            );
            self.submit(Op::Truncate(first_uncommitted)).await?;
        }
        Ok(())
    }

    /// Queues an operation for the writer thread and waits until it is complete.
    async fn submit(&self, op: Op) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        let thread_exited = || io::Error::other("the log thread has exited");
        self.ops.send((op, done)).await.map_err(|_| thread_exited())?;
        wait.await.map_err(|_| thread_exited())
    }

    /// Reads from the log on a blocking thread, because the writer holds the lock while it syncs.
    async fn with_log<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Log) -> T + Send + 'static,
    ) -> io::Result<T> {
        let shared = self.shared.clone();
        Ok(tokio::task::spawn_blocking(move || read(&shared.log.lock())).await?)
    }

    /// Reads the commit index; `None` if the file is missing or damaged. The file holds a 2-byte length, a 4-byte
    /// CRC-32C and the encoded log ID.
    fn load_committed(&self) -> Option<LogId> {
        let bytes = std::fs::read(&self.committed_path).ok()?;
        let len = usize::from(u16::from_le_bytes(bytes.get(..2)?.try_into().ok()?));
        let content = bytes.get(6..6 + len)?;
        if crc32c::crc32c(content).to_le_bytes()[..] != bytes[2..6] {
            return None;
        }
        crate::kv::decode(content).ok()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let places = self.with_log(move |log| log.places(start..end)).await?;
        Ok(places.iter().map(|(_, place)| read_entry(place)).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let end = end.min(start.saturating_add(READ_BATCH_ENTRIES));
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for (_, place) in self.with_log(move |log| log.places(start..end)).await? {
            entries.push(read_entry(&place));
            bytes += place.size();
            if bytes >= READ_BATCH_BYTES {
                break;
            }
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        log::read_small(&self.vote_path).map_err(io::Error::other)
    }
}

/// A leader that continued after a failed read could corrupt its followers.
fn read_entry(place: &log::EntryPlace) -> Entry {
    place.read().unwrap_or_else(|e| abort_process(&e))
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.with_log(|log| LogState {
            last_purged_log_id: log.purged(),
            last_log_id: log.last(),
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.submit(Op::Vote(*vote)).await
    }

    /// Writes the commit index in place, without a sync. Losing it is harmless, because it is determined again from the
    /// log. If it survives, `open` uses it to detect a log whose end is missing.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else { return Ok(()) };
        let content = crate::kv::encode(&committed).map_err(io::Error::other)?;
        let mut bytes = u16::try_from(content.len())
            .unwrap_or(u16::MAX)
            .to_le_bytes()
            .to_vec();
        bytes.extend_from_slice(&crc32c::crc32c(&content).to_le_bytes());
        bytes.extend_from_slice(&content);
        // This write is optional, so a full disk must not stop the node here.
        if let Err(e) = self.committed_file.write_all_at(&bytes, 0) {
            tracing::warn!(error = %e, path = %self.committed_path.display(), "cannot record the commit index");
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.load_committed())
    }

    /// Returns only when the entries are on disk. This node therefore never commits or applies an entry that its own log
    /// could lose, which `open` relies on. Proposals that arrive in the meantime share the next sync.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encoded: Result<Vec<_>> = entries
            .into_iter()
            .map(|entry| Ok((entry.log_id, log::encode_entry(&entry)?)))
            .collect();
        self.submit(Op::Append(encoded.map_err(io::Error::other)?))
            .await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        self.submit(Op::Truncate(last_kept.next_index())).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.submit(Op::Purge(log_id)).await
    }
}

/// The writer thread, which performs all queued writes.
struct Writer {
    shared: Arc<Shared>,
    queue: mpsc::Receiver<Submitted>,
    vote_path: PathBuf,
}

impl Writer {
    fn run(mut self) {
        while let Some((op, done)) = self.queue.blocking_recv() {
            match op {
                Op::Append(entries) => self.append(&entries),
                Op::Truncate(index) => self.write_retrying_while_full(|log| log.truncate(index)),
                Op::Purge(upto) => self.write_retrying_while_full(|log| log.purge(upto)),
                Op::Vote(vote) => {
                    self.write_retrying_while_full(|_| log::write_small(&self.vote_path, &vote))
                }
            }
            // The caller may have stopped waiting. The operation is complete either way.
            let _ = done.send(());
        }
    }

    fn append(&self, batch: &[(LogId, Vec<u8>)]) {
        if let (Some((first, _)), Some((last, _))) = (batch.first(), batch.last()) {
            tracing::debug!(target: "holdfast::phase", phase = "raft-append", first = first.index, last = last.index);
        }
        let started = std::time::Instant::now();
        // openraft does not limit the bytes of a batch. Each frame is synced before the next is written, so a crash leaves
        // a prefix of the unacknowledged batch. A retry resumes at the frame that failed.
        let mut unwritten = batch;
        self.write_retrying_while_full(|log| {
            while !unwritten.is_empty() {
                let count = frame::entries_in_next_frame(unwritten.iter().map(|(_, bytes)| bytes.len()));
                log.append(&unwritten[..count])?;
                unwritten = &unwritten[count..];
            }
            Ok(())
        });
        let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.shared.sync_millis.store(elapsed_ms, Ordering::Relaxed);
        let bytes: usize = batch.iter().map(|(_, bytes)| bytes.len()).sum();
        self.shared
            .written_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Runs `write`, and retries it while the disk is full. Any other failure aborts the process.
    #[expect(
        clippy::disallowed_methods,
        reason = "runs on the log's own thread, and no write can proceed without free space"
    )]
    fn write_retrying_while_full(&self, mut write: impl FnMut(&mut Log) -> Result<()>) {
        loop {
            match write(&mut self.shared.log.lock()) {
                Ok(()) => {
                    self.shared.disk_full.store(false, Ordering::Relaxed);
                    return;
                }
                Err(e) if e.kind() == ErrorKind::NoSpace => {
                    if !self.shared.disk_full.swap(true, Ordering::Relaxed) {
                        tracing::error!(error = %e, "the disk of the Raft log is full; writes are refused until space is freed");
                    }
                }
                Err(e) => abort_process(&e),
            }
            if self.queue.is_closed() {
                // The node is shutting down, and the write was not acknowledged.
                return;
            }
            std::thread::sleep(FULL_DISK_PAUSE);
        }
    }
}

/// Aborts the process, because any further answer from this node could be wrong.
fn abort_process(error: &Error) -> ! {
    tracing::error!(%error, "the Raft log failed; exiting");
    message!("holdfast-controller: the Raft log failed; exiting: {error}");
    std::process::abort();
}
