//! *Urgent* fetches, for a server that must not wait for an outage to end.
//!
//! The client waits only while its fetch makes progress. A stalled fetch is *parked*: it continues in the background, so
//! that a standby on a slow link receives the file on a later attempt. Until it resumes or fails, the client's other
//! requests fail almost at once.

use super::{FetchOutcome, Fetcher, PREFETCH_LIFETIME, WalFetchRequest};
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::journal::within;
use parking_lot::Mutex;
use std::{fs::File, io, sync::Arc, time::Duration};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

/// How long a download may deliver nothing. Data arrives in whole chunks.
const DOWNLOAD_STALL_MAX: Duration = Duration::from_secs(15);
/// Maximum duration of a fetch.
const TASK_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of parked fetches. Further ones are aborted.
const PARKED_MAX: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The parked fetches, and the progress of all fetches.
#[derive(Default)]
pub(super) struct UrgentFetches {
    parked: Vec<Task>,
    /// When a lookup was last answered.
    pub answered_at: Option<Instant>,
    written_at: Option<Instant>,
}

/// A download's destination, which records the progress.
pub(super) struct WatchedFile(pub Arc<File>, pub Arc<Mutex<UrgentFetches>>);

/// A running or finished fetch. It is aborted when it is dropped.
struct Task {
    /// The source, and the UID that owns the destination file.
    client: (SourceRef, u32),
    name: String,
    handle: JoinHandle<Result<FetchOutcome>>,
    started_at: Instant,
    requested_at: Instant,
}

impl Fetcher {
    /// Like [`Self::fetch`], but fails if the controllers are down or do not answer within `answer_timeout`, or if the
    /// download stalls.
    pub async fn fetch_urgently(
        &self,
        source: &SourceRef,
        request: WalFetchRequest<'_>,
        answer_timeout: Duration,
    ) -> Result<FetchOutcome> {
        let client = (source.clone(), request.caller);
        let is_same = |task: &mut Task| task.client == client && task.name == request.name;
        let parked = self.inner.urgent.lock().parked.extract_if(.., is_same).next();
        // Only an archived file cannot have changed since the earlier request.
        if let Some(task) = parked
            && let Ok(file @ FetchOutcome::File { .. }) = self.wait_or_park(task, answer_timeout).await?
        {
            return Ok(file);
        }
        let (this, source, name) = (self.clone(), source.clone(), request.name.to_owned());
        let task = Task {
            client,
            name: name.clone(),
            handle: tokio::spawn(within(TASK_TIMEOUT, async move {
                let request = WalFetchRequest {
                    name: &name,
                    caller: request.caller,
                    timeout: TASK_TIMEOUT,
                    answer_timeout: Some(answer_timeout),
                    accept_loss: request.accept_loss,
                    tmpfiles: request.tmpfiles,
                };
                this.fetch(&source, request).await
            })),
            started_at: Instant::now(),
            requested_at: Instant::now(),
        };
        self.wait_or_park(task, answer_timeout).await?
    }

    /// Returns the task's result. Fails, and parks the task, if one of the client's fetches has stalled.
    async fn wait_or_park(&self, mut task: Task, answer_timeout: Duration) -> Result<Result<FetchOutcome>> {
        loop {
            if let Ok(joined) = timeout(POLL_INTERVAL, &mut task.handle).await {
                return joined.map_err(fault::internal);
            }
            let mut urgent = self.inner.urgent.lock();
            let is_stalled =
                |other: &Task| other.client == task.client && urgent.is_stalled(other, answer_timeout);
            if urgent.parked.iter().chain([&task]).any(is_stalled) {
                task.requested_at = Instant::now();
                urgent.parked.push(task);
                urgent.parked.truncate(PARKED_MAX);
                return Err(fault::timeout("the controllers are not delivering WAL in time"));
            }
        }
    }
}

impl UrgentFetches {
    /// Drops the parked fetches that were not requested again.
    pub fn expire(&mut self) {
        self.parked
            .retain(|task| task.requested_at.elapsed() < PREFETCH_LIFETIME);
    }

    fn is_stalled(&self, task: &Task, answer_timeout: Duration) -> bool {
        let is_answered = self.answered_at >= Some(task.started_at);
        let limit = if is_answered {
            DOWNLOAD_STALL_MAX
        } else {
            answer_timeout
        };
        let progress_at = self
            .written_at
            .map_or(task.started_at, |at| at.max(task.started_at));
        !task.handle.is_finished() && progress_at.elapsed() > limit
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl io::Write for WatchedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.lock().written_at = Some(Instant::now());
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
