//! Streams the output of `pg_dump`, and limits how long its locks can affect other sessions.

use crate::{Client, DumpError, Result, process::Process, sql::literal};
use holdfast_core::{ErrorKind, JobId};
use std::{
    io::{self, Cursor, Read},
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

/// `pg_dump` continues while the backup engine processes up to `BLOCKS_AHEAD` blocks of `BLOCK_LEN` bytes.
const BLOCKS_AHEAD: usize = 32;
const BLOCK_LEN: usize = 256 << 10;
/// How long `pg_dump` may hold its locks while the upload accepts no block.
const UPLOAD_STALL_MAX: Duration = Duration::from_secs(600);
/// How long `pg_dump` may produce no output. It is silent while it reads a large schema.
const SILENCE_MAX: Duration = Duration::from_secs(3600);
/// The interval between checks for sessions that wait for the dump.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Passes the output of `process` to `store`. Returns whether another session had to wait for the dump.
pub(crate) fn stream(
    client: &Client,
    mut process: Process<'_>,
    yield_to_locks: bool,
    store: impl FnOnce(&mut dyn Read) -> Result<()>,
) -> Result<bool> {
    let application = format!("holdfast-{}", JobId::generate());
    process.command.env("PGAPPNAME", &application);
    let waiting_query = format!(
        "SELECT count(*) FROM pg_locks l JOIN pg_stat_activity a ON a.application_name = {} \
         WHERE NOT l.granted AND a.pid = ANY (pg_blocking_pids(l.pid))",
        literal(&application)
    );
    // The reader thread below updates these two, and `watch` polls them.
    let blocks_read = &AtomicU64::new(0);
    let is_queue_full = &AtomicBool::new(false);
    let mut blocks_seen = 0;
    let mut last_progress_at = Instant::now();
    let mut last_lock_check_at = Instant::now();
    let mut has_blocked_session = false;
    // Aborts the dump if it stalls or, with `yield_to_locks`, if it blocks another session.
    let watch = || {
        if blocks_read.load(Relaxed) != blocks_seen {
            blocks_seen = blocks_read.load(Relaxed);
            last_progress_at = Instant::now();
        }
        let (limit, stage) = if is_queue_full.load(Relaxed) {
            (UPLOAD_STALL_MAX, "the upload")
        } else {
            (SILENCE_MAX, "the dump")
        };
        if last_progress_at.elapsed() > limit {
            let message = format!(
                "{stage} made no progress for {} minutes; the dump was aborted to release its locks",
                limit.as_secs() / 60
            );
            return Err(DumpError::new(ErrorKind::Timeout, message));
        }
        if !has_blocked_session && last_lock_check_at.elapsed() > LOCK_POLL_INTERVAL {
            has_blocked_session = client
                .query::<u64>(&waiting_query)
                .inspect_err(|error| tracing::debug!(%error, "cannot check for waiting sessions"))
                .is_ok_and(|count| count > 0);
            last_lock_check_at = Instant::now();
            if has_blocked_session {
                tracing::warn!("another session is waiting for a lock that the dump holds");
            }
        }
        if has_blocked_session && yield_to_locks {
            let message =
                "the dump was aborted because another session waited for one of its locks (yield_to_locks)";
            return Err(DumpError::unavailable(message));
        }
        Ok(())
    };
    // A thread reads the output into a bounded queue, from which `store` reads.
    thread::scope(|scope| {
        process.run(watch, |_, mut stdout| {
            let (sender, receiver) = sync_channel(BLOCKS_AHEAD);
            scope.spawn(move || {
                loop {
                    let mut block = Vec::with_capacity(BLOCK_LEN);
                    let read = stdout.by_ref().take(BLOCK_LEN as u64).read_to_end(&mut block);
                    let is_last = !matches!(read, Ok(BLOCK_LEN));
                    blocks_read.fetch_add(1, Relaxed);
                    // The flag stays set only while `send` blocks, so a stall is then blamed on the upload.
                    is_queue_full.store(true, Relaxed);
                    if sender.send(read.map(|_| block)).is_err() || is_last {
                        break;
                    }
                    is_queue_full.store(false, Relaxed);
                }
            });
            store(&mut BlockReader {
                receiver,
                current: Cursor::default(),
            })
        })
    })?;
    Ok(has_blocked_session)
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
