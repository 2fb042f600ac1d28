//! The state that a stream writer shares with its two tasks, which send frames and store pages.
//!
//! The *sender* task sends records in *frames* to the stream tail at the controllers, which makes them durable. The
//! *sealer* task later stores them in journal pages.

use super::{buffer::Buffer, sealing::Sealing, session::Journal};
use crate::config::Config;
use holdfast_core::{ErrorKind, Fault, Name, Result, StreamPosition, StreamRange, UnixMillis, fault};
use holdfast_repo::stream::FrameCodec;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// Maximum time for which records are held only in the stream tail. This yields 720 pages a day, each with one root
/// object and one pack.
const PAGE_INTERVAL: Duration = Duration::from_secs(120);
/// Overrides [`PAGE_INTERVAL`] in tests, in milliseconds.
#[cfg(debug_assertions)]
const PAGE_INTERVAL_VARIABLE: &str = "HOLDFAST_TEST_PAGE_INTERVAL_MS";
/// A failure that is being retried is reported after this time, so that a change of leader raises no alarm.
const REPORT_AFTER: Duration = Duration::from_secs(20);

pub(crate) fn page_interval() -> Duration {
    #[cfg(debug_assertions)]
    if let Ok(text) = std::env::var(PAGE_INTERVAL_VARIABLE)
        && let Ok(millis @ 1..) = text.parse::<u64>()
    {
        return Duration::from_millis(millis).min(PAGE_INTERVAL);
    }
    PAGE_INTERVAL
}

/// Returns the summary of a range entry with these records, if it can have one. Readers use it to skip the entry.
pub(super) type Summarize = fn(&[&[u8]]) -> Option<Vec<u8>>;

/// How a stream is written.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriterOptions {
    /// PostgreSQL's system identifier; 0 for other kinds.
    pub system_id: u64,
    /// The source waits for acknowledgements, so each append is sent at once.
    pub is_synchronous: bool,
    /// Archived WAL segments will cover most records.
    pub is_wal: bool,
    /// Whether to fence another agent's writer. Otherwise, opening fails with `Conflict` while that writer is
    /// connected.
    pub take_over: bool,
    /// Set if range entries are stored with a summary.
    pub summarize: Option<Summarize>,
}

/// The state of a writer that its follower's report shows.
#[derive(Debug, Default)]
pub(crate) struct WriterStatus {
    pub durable: Option<StreamRange>,
    pub lag_bytes: u64,
    pub is_synchronous: bool,
    pub problems: Vec<String>,
}

/// The start time and the latest message of a series of failures that are being retried.
#[derive(Default)]
pub(super) struct FailureTracker(Mutex<Option<(Instant, String)>>);

impl FailureTracker {
    /// Records a failure. Returns true for the first one of a series.
    pub fn failed(&self, text: String) -> bool {
        let mut failure = self.0.lock();
        let since = failure.take().map(|(since, _)| since);
        *failure = Some((since.unwrap_or_else(Instant::now), text));
        since.is_none()
    }

    pub fn succeeded(&self) {
        *self.0.lock() = None;
    }

    /// Returns the latest message, once the failures have lasted for [`REPORT_AFTER`].
    fn problem(&self) -> Option<String> {
        let failure = self.0.lock().clone();
        failure
            .filter(|(since, _)| since.elapsed() >= REPORT_AFTER)
            .map(|(_, text)| text)
    }
}

pub(super) struct Shared {
    pub journal: Arc<Journal>,
    /// The journal generation in which the writer was opened.
    pub generation: u64,
    pub options: WriterOptions,
    pub config: Arc<Config>,
    /// The source kind to record in pages.
    pub kind: Option<Name>,
    pub buffer: Mutex<Buffer>,
    /// The newest range entry that is known to be in the journal.
    pub last_entry: Mutex<Option<StreamRange>>,
    /// Publishes the end of the records that the controllers have acknowledged.
    pub durable: watch::Sender<Option<StreamPosition>>,
    pub wake_sender: Notify,
    pub wake_sealer: Notify,
    /// Notified when frames were acknowledged or memory was freed.
    pub progress: Notify,
    pub send_failures: FailureTracker,
    pub page_failures: FailureTracker,
    /// Cancelled when the writer has failed or was closed.
    pub ended: CancellationToken,
    /// The error that ended the writer.
    failure: Mutex<Option<Fault>>,
}

impl Shared {
    pub fn new(
        journal: Arc<Journal>,
        generation: u64,
        options: WriterOptions,
        config: Arc<Config>,
        kind: Option<Name>,
    ) -> Self {
        let interval_ms = u64::try_from(page_interval().as_millis()).unwrap_or(u64::MAX);
        Self {
            journal,
            generation,
            options,
            config,
            kind,
            buffer: Mutex::new(Buffer::new(options.is_wal, interval_ms)),
            last_entry: Mutex::default(),
            durable: watch::Sender::new(None),
            wake_sender: Notify::new(),
            wake_sealer: Notify::new(),
            progress: Notify::new(),
            send_failures: FailureTracker::default(),
            page_failures: FailureTracker::default(),
            ended: CancellationToken::new(),
            failure: Mutex::default(),
        }
    }

    pub fn now(&self) -> UnixMillis {
        self.journal.state.clock.now()
    }

    pub fn codec(&self) -> Result<FrameCodec> {
        let keys = self.journal.state.keys_for(&self.journal.source);
        Ok(FrameCodec::new(keys, &self.journal.source, self.generation)?)
    }

    pub fn wal_sealing(&self) -> Sealing {
        Sealing::for_wal(self.journal.state.keys_for(&self.journal.source), &self.config)
    }

    /// Fails if the journal was reset after the writer was opened.
    pub fn check_generation(&self, generation: u64) -> Result<()> {
        if generation == self.generation {
            return Ok(());
        }
        let text = format!("the journal of {} was reset", self.journal.source);
        Err(Fault::new(ErrorKind::Fenced, text))
    }

    /// Ends the writer. The first error is the one that callers see.
    pub fn fail(&self, error: &Fault) {
        self.failure.lock().get_or_insert_with(|| Fault {
            hint: error.hint.clone(),
            ..Fault::new(error.kind, error.to_string())
        });
        self.ended.cancel();
    }

    /// Returns the error with which the writer ended.
    pub fn failure(&self) -> Fault {
        let failure = self.failure.lock().clone();
        failure.unwrap_or_else(|| fault::interrupted("the stream writer was closed"))
    }

    /// Calls `attempt` whenever the writer makes progress, until it returns a result. Cancel-safe.
    pub async fn wait_for<T>(&self, mut attempt: impl FnMut(&mut Buffer) -> Option<T>) -> Result<T> {
        loop {
            let progress = self.progress.notified();
            if self.ended.is_cancelled() {
                return Err(self.failure());
            }
            let result = attempt(&mut self.buffer.lock());
            if let Some(result) = result {
                return Ok(result);
            }
            tokio::select! {
                () = progress => {}
                () = self.ended.cancelled() => {}
            }
        }
    }

    /// Wakes everything that may be waiting for more records to be durable.
    pub fn announce_durable(&self) {
        let now = self.now();
        let (durable, is_page_due) = {
            let buffer = self.buffer.lock();
            (
                buffer.durable().map(|range| range.end_position()),
                buffer.is_page_due(now),
            )
        };
        self.durable
            .send_if_modified(|known| std::mem::replace(known, durable) != durable);
        self.progress.notify_waiters();
        if is_page_due {
            self.wake_sealer.notify_one();
        }
    }

    pub fn status(&self) -> WriterStatus {
        let is_open = !self.ended.is_cancelled();
        let mut problems = Vec::new();
        if is_open {
            problems.extend(self.send_failures.problem());
            problems.extend(self.page_failures.problem());
        }
        let buffer = self.buffer.lock();
        WriterStatus {
            durable: buffer.durable(),
            lag_bytes: if is_open { buffer.lag() } else { 0 },
            is_synchronous: self.options.is_synchronous,
            problems,
        }
    }
}
