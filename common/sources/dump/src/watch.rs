//! Streams the output of `pg_dump`, and limits how long its locks can affect other sessions.

mod waiters;

use crate::{Client, DumpError, Result, process::Process};
use holdfast_core::{Code, ErrorKind, JobId};
use std::{
    io::{self, Cursor, Read},
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};
use waiters::Waiters;

/// `pg_dump` continues while the backup engine processes up to `BLOCKS_AHEAD` blocks of `BLOCK_LEN` bytes.
const BLOCKS_AHEAD: usize = 32;
const BLOCK_LEN: usize = 256 << 10;
/// How long `pg_dump` may hold its locks while the upload accepts no block.
const UPLOAD_STALL_MAX: Duration = Duration::from_secs(600);
/// How long `pg_dump` may produce no output. It is silent while it reads a large schema.
const SILENCE_MAX: Duration = Duration::from_secs(3600);
/// The error of a dump that has yielded.
const YIELDED: &str =
    "the dump was aborted because another session waited for one of its locks (yield_to_locks)";

/// Watches all connections of one database's dump, and stops them together.
pub(crate) struct Watch {
    pub client: Client,
    application: String,
    conflict: Mutex<Conflict>,
    /// It starts with the first supervisor.
    waiters: OnceLock<Waiters>,
    /// The first failure of any connection.
    failure: OnceLock<DumpError>,
}

/// What a dump does when another session waits for one of its locks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conflict {
    Continue,
    Abort,
    /// Also abort if the waiting sessions cannot be listed, because the dump may itself wait for one of them.
    AbortUnlessRuledOut,
}

/// The progress of one program. The thread that reads its output updates it.
#[derive(Default)]
pub(crate) struct Progress {
    pub reads: AtomicU64,
    /// Whether the program waits for the upload, which is then blamed for a stall.
    pub awaits_upload: AtomicBool,
}

impl Conflict {
    pub fn of(yield_to_locks: bool) -> Self {
        if yield_to_locks {
            Self::Abort
        } else {
            Self::Continue
        }
    }
}

impl Watch {
    pub fn new(client: &Client, conflict: Conflict) -> Self {
        Self {
            client: client.clone(),
            application: format!("holdfast-{}", JobId::generate()),
            conflict: Mutex::new(conflict),
            waiters: OnceLock::new(),
            failure: OnceLock::new(),
        }
    }

    /// Marks the program's connection as part of this dump.
    pub fn include(&self, process: &mut Process<'_>) {
        process.command.env("PGAPPNAME", &self.application);
    }

    pub fn set_conflict(&self, conflict: Conflict) {
        *self.conflict() = conflict;
    }

    /// Whether another session had to wait for the dump.
    pub fn has_blocked_session(&self) -> bool {
        self.waiters.get().is_some_and(Waiters::has_found)
    }

    /// Stops all programs. Returns the first failure, which is the cause of any later ones.
    pub fn fail(&self, error: DumpError) -> DumpError {
        self.failure.get_or_init(|| error).clone()
    }

    /// Returns the first failure, if there was one.
    pub fn result(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns the function that supervises one program. It fails if the program stalls, if the dump must yield to
    /// another session, or if another program has failed.
    pub fn supervisor<'w>(&'w self, progress: &'w Progress) -> impl FnMut() -> Result<()> + Send + 'w {
        let (mut reads_seen, mut last_progress_at) = (0, Instant::now());
        move || {
            let reads = progress.reads.load(Relaxed);
            if reads != reads_seen {
                (reads_seen, last_progress_at) = (reads, Instant::now());
            }
            let (limit, stage) = if progress.awaits_upload.load(Relaxed) {
                (UPLOAD_STALL_MAX, "the upload")
            } else {
                (SILENCE_MAX, "the dump")
            };
            if last_progress_at.elapsed() > limit {
                let message = format!(
                    "{stage} made no progress for {} minutes; the dump was aborted to release its locks",
                    limit.as_secs() / 60
                );
                self.fail(DumpError::new(ErrorKind::Timeout, message));
            }
            self.check_locks();
            self.result()
        }
    }

    fn check_locks(&self) {
        let waiters = self
            .waiters
            .get_or_init(|| Waiters::start(&self.client, &self.application));
        let conflict = |message: &str| match waiters.table() {
            Some(table) => DumpError::unavailable(message)
                .context(format!("table {table}"))
                .with_contested_table(table),
            None => DumpError::unavailable(message),
        };
        let error = match *self.conflict() {
            Conflict::Continue => None,
            Conflict::Abort => waiters
                .has_found()
                .then(|| conflict(YIELDED).with_code(Code::Yielded)),
            Conflict::AbortUnlessRuledOut if waiters.has_found() => {
                Some(conflict("another session waited for one of its locks"))
            }
            Conflict::AbortUnlessRuledOut => waiters.error(),
        };
        if let Some(error) = error {
            self.fail(error);
        }
    }

    fn conflict(&self) -> MutexGuard<'_, Conflict> {
        self.conflict.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes the output of `process` to `store`. Returns whether another session had to wait for the dump.
pub(crate) fn stream(
    client: &Client,
    mut process: Process<'_>,
    yield_to_locks: bool,
    store: impl FnOnce(&mut dyn Read) -> Result<()>,
) -> Result<bool> {
    let watch = Watch::new(client, Conflict::of(yield_to_locks));
    watch.include(&mut process);
    let progress = &Progress::default();
    // A thread reads the output into a bounded queue, from which `store` reads.
    thread::scope(|scope| {
        process.run(watch.supervisor(progress), |_, mut stdout| {
            let (sender, receiver) = sync_channel(BLOCKS_AHEAD);
            scope.spawn(move || {
                loop {
                    let mut block = Vec::with_capacity(BLOCK_LEN);
                    let read = stdout.by_ref().take(BLOCK_LEN as u64).read_to_end(&mut block);
                    let is_last = !matches!(read, Ok(BLOCK_LEN));
                    progress.reads.fetch_add(1, Relaxed);
                    // The flag stays set only while `send` blocks, so a stall is then blamed on the upload.
                    progress.awaits_upload.store(true, Relaxed);
                    if sender.send(read.map(|_| block)).is_err() || is_last {
                        break;
                    }
                    progress.awaits_upload.store(false, Relaxed);
                }
            });
            store(&mut BlockReader {
                receiver,
                current: Cursor::default(),
            })
        })
    })?;
    Ok(watch.has_blocked_session())
}

/// Presents the queue of blocks as one continuous input.
struct BlockReader {
    receiver: Receiver<io::Result<Vec<u8>>>,
    current: Cursor<Vec<u8>>,
}

impl Read for BlockReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64
            && let Ok(block) = self.receiver.recv()
        {
            self.current = Cursor::new(block?);
        }
        self.current.read(buffer)
    }
}
