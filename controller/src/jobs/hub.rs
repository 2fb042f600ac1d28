//! Tracks the agents' open control streams and the latest state received on them: job progress, queue reports and
//! address probes.
//!
//! A *control stream* is the long-lived call on which an agent receives jobs. A *queue report* describes the agent's
//! WAL spools and PostgreSQL servers. A *clone*, or *double*, is a second machine with an agent's identity.

use super::followed::FollowedLists;
use crate::fleet::{Fleet, Scanner};
use futures::future::BoxFuture;
use holdfast_core::{Clock, JobId, Name, SourceRef, UnixMillis};
use holdfast_net::client::ADDRESSES_MAX;
use holdfast_proto::v1::{
    AddressProbe, AskQueues, CancelJob, ControllerAddresses, ControllerMessage, JobProgress, Limits,
    QueueReport, SetLimits, UnchangedReport, controller_message,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of messages queued on one agent's control stream. Further sends fail until the agent catches up or
/// reconnects.
pub const STREAM_QUEUE: usize = 64;

/// Maximum number of outstanding requests for queue reports. Further requests are treated as unanswered.
const PENDING_REQUESTS_MAX: usize = 256;
/// How long to wait for a queue report. Agents answer from memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// A second machine with an agent's identity counts as running for this long after its last connection attempt. Agents
/// retry every 30 s.
const CLONE_TIMEOUT: Duration = Duration::from_secs(45);

/// Maximum length of a DNS name with a port.
const ADDRESS_LEN_MAX: usize = 260;

/// The number of recent backups for which an agent's reports of unchanged files are retained. An agent watches at most
/// 64 sources, and a restore may skip the newest backups of each.
const UNCHANGED_MAX: usize = 256;

/// One agent's control stream.
struct Stream {
    /// Distinguishes this stream from earlier and later ones of the same agent.
    number: u64,
    /// Identifies the agent's process.
    boot_id: u64,
    /// The agent's latest queue report on this stream.
    queues: Option<QueueReport>,
    /// The names of the agent's hook sections.
    hooks: Vec<String>,
    has_automatic_tests: bool,
    protocol: u32,
    is_under_pressure: bool,
    scanner: Option<Arc<Scanner>>,
    /// The agent's latest test of the controller addresses.
    probes: Arc<[AddressProbe]>,
    /// Cancelled when a newer stream of the same agent replaces this one.
    replaced: CancellationToken,
    messages: mpsc::Sender<ControllerMessage>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(scanner) = &self.scanner {
            scanner.close();
        }
    }
}

struct Progress {
    last: JobProgress,
    /// When the job last reported, by the boot clock.
    seen_at: Duration,
}

#[derive(Default)]
struct State {
    last_stream_number: u64,
    streams: BTreeMap<Name, Stream>,
    last_seen: BTreeMap<Name, UnixMillis>,
    /// For each agent's backup jobs, until when their sources were unchanged. It outlasts the stream, because it is
    /// needed when the host is lost.
    unchanged: BTreeMap<Name, BTreeMap<JobId, UnixMillis>>,
    /// When a second machine last connected with an agent's identity, by the boot clock.
    clones: BTreeMap<Name, Duration>,
    /// The progress of running jobs. Finished jobs are removed.
    progress: BTreeMap<JobId, Progress>,
    /// The number of progress reports so far.
    progress_count: u64,
    last_request_id: u64,
    /// The last backup of each source that was started because its stream needs a base.
    unplanned_bases: BTreeMap<SourceRef, JobId>,
    /// Outstanding requests for queue reports, by number: the agent that was asked, and the channel for its reply.
    pending_requests: BTreeMap<u64, (Name, oneshot::Sender<QueueReport>)>,
}

/// All control streams of this controller. The lock is held for map operations only.
pub struct Hub {
    state: Mutex<State>,
    /// Publishes `State::progress_count`.
    progress_changes: watch::Sender<u64>,
    clock: Arc<dyn Clock>,
    /// When this controller became the leader.
    pub(super) created_at: UnixMillis,
    pub(crate) followed: FollowedLists,
}

/// A registered control stream. The agent counts as connected until this is dropped or replaced.
pub struct Registration {
    hub: Arc<Hub>,
    agent: Name,
    number: u64,
    replaced: CancellationToken,
}

impl Registration {
    /// Resolves when a newer stream of the same agent has replaced this one.
    pub async fn replaced(&self) {
        self.replaced.cancelled().await;
    }
}

impl Hub {
    /// Creates a hub without agents.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            created_at: clock.wall(),
            progress_changes: watch::Sender::new(0),
            clock,
            followed: FollowedLists::default(),
        })
    }

    /// Registers an agent's new stream. Any older stream of the agent ends, because its sender is dropped.
    pub fn register(
        self: &Arc<Self>,
        agent: &Name,
        boot_id: u64,
        protocol: u32,
        messages: mpsc::Sender<ControllerMessage>,
    ) -> Registration {
        let mut state = self.state.lock();
        state.last_stream_number += 1;
        let number = state.last_stream_number;
        let replaced = CancellationToken::new();
        let stream = Stream {
            number,
            boot_id,
            queues: None,
            hooks: Vec::new(),
            has_automatic_tests: false,
            protocol,
            is_under_pressure: false,
            scanner: None,
            probes: Arc::default(),
            replaced: replaced.clone(),
            messages,
        };
        if let Some(older) = state.streams.insert(agent.clone(), stream) {
            older.replaced.cancel();
        }
        state.last_seen.insert(agent.clone(), self.clock.wall());
        Registration {
            hub: Arc::clone(self),
            agent: agent.clone(),
            number,
            replaced,
        }
    }

    /// Whether the connecting agent is a clone: a live process with a different `boot_id` already holds its stream. If
    /// so, this is recorded, and neither machine receives jobs.
    pub async fn is_double(&self, agent: &Name, boot_id: u64) -> bool {
        let is_other = |stream: &Stream| stream.boot_id != boot_id;
        let has_other = self.state.lock().streams.get(agent).is_some_and(is_other);
        // The stream of a killed process may linger, but does not answer.
        let is_double = has_other && self.request_queues(agent).await.is_some();
        if is_double {
            let now = self.clock.boot();
            self.state.lock().clones.insert(agent.clone(), now);
        }
        is_double
    }

    /// Sends a message to a connected agent. Returns whether it was queued.
    pub fn send(&self, agent: &Name, body: controller_message::Body) -> bool {
        let state = self.state.lock();
        let message = ControllerMessage { body: Some(body) };
        state
            .streams
            .get(agent)
            .is_some_and(|stream| stream.messages.try_send(message).is_ok())
    }

    pub(crate) fn note_unplanned_base(&self, source: &SourceRef, job: JobId) {
        self.state.lock().unplanned_bases.insert(source.clone(), job);
    }

    pub(super) fn is_unplanned_base(&self, source: &SourceRef, job: JobId) -> bool {
        self.state.lock().unplanned_bases.get(source) == Some(&job)
    }

    /// Records the hook sections of a connected agent.
    pub fn set_hooks(&self, agent: &Name, hooks: Vec<String>) {
        if let Some(stream) = self.state.lock().streams.get_mut(agent) {
            stream.hooks = hooks;
        }
    }

    /// Records whether a connected agent asks for automatic test restores.
    pub fn set_automatic_tests(&self, agent: &Name, is_enabled: bool) {
        if let Some(stream) = self.state.lock().streams.get_mut(agent) {
            stream.has_automatic_tests = is_enabled;
        }
    }

    /// Records whether the host of a connected agent is too busy for an automatic test restore.
    pub(crate) fn set_pressure(&self, agent: &Name, is_high: bool) {
        if let Some(stream) = self.state.lock().streams.get_mut(agent) {
            stream.is_under_pressure = is_high;
        }
    }

    /// Records whether a connected agent allows discovery; `None` if it does not support it.
    pub(crate) fn set_discovery(&self, agent: &Name, is_enabled: Option<bool>) {
        if let Some(stream) = self.state.lock().streams.get_mut(agent) {
            stream.scanner = Some(Arc::new(Scanner::new(is_enabled, &stream.messages)));
        }
    }

    /// Records which controller addresses a connected agent can reach. The list is untrusted input, so it is truncated.
    pub fn set_probes(&self, agent: &Name, mut probes: Vec<AddressProbe>) {
        probes.truncate(ADDRESSES_MAX);
        for probe in &mut probes {
            probe.resolved.truncate(ADDRESSES_MAX);
            for text in probe.resolved.iter_mut().chain([&mut probe.address]) {
                *text = text.chars().take(ADDRESS_LEN_MAX).collect();
            }
        }
        if let Some(stream) = self.state.lock().streams.get_mut(agent) {
            stream.probes = probes.into();
        }
    }

    /// Records that an agent has been heard from.
    pub fn seen(&self, agent: &Name) {
        self.state
            .lock()
            .last_seen
            .insert(agent.clone(), self.clock.wall());
    }

    /// Records a progress report of a running job.
    pub fn progressed(&self, job: JobId, progress: JobProgress) {
        let seen_at = self.clock.boot();
        let mut state = self.state.lock();
        state.progress.insert(
            job,
            Progress {
                last: progress,
                seen_at,
            },
        );
        state.progress_count += 1;
        let progress_count = state.progress_count;
        drop(state);
        self.progress_changes.send_replace(progress_count);
    }

    /// Records that the sources of some backups were still unchanged. `now` is the catalog's time.
    pub(crate) fn record_unchanged(&self, agent: &Name, report: &UnchangedReport, now: UnixMillis) {
        // The agent's estimate of the time may be ahead, and the message may be late, so the earlier time counts.
        let sent_at = report.sent_at.min(now);
        let mut state = self.state.lock();
        let known = state.unchanged.entry(agent.clone()).or_default();
        for source in report.sources.iter().take(UNCHANGED_MAX) {
            if let Ok(job) = JobId::try_from(&source.job[..]) {
                known.insert(job, sent_at.saturating_sub(source.age_ms));
            }
            if known.len() > UNCHANGED_MAX
                && let Some((&oldest, _)) = known.iter().min_by_key(|(_, until)| **until)
            {
                known.remove(&oldest);
            }
        }
    }

    /// Records an agent's queue report, and passes it to the request that is waiting for it, if any.
    pub fn queues_told(&self, agent: &Name, report: QueueReport) {
        let mut state = self.state.lock();
        let is_for_agent = |(asked, _): &(Name, oneshot::Sender<_>)| *asked == *agent;
        if state
            .pending_requests
            .get(&report.question)
            .is_some_and(is_for_agent)
            && let Some((_, answer)) = state.pending_requests.remove(&report.question)
        {
            // The requester may have timed out.
            let _ = answer.send(report.clone());
        }
        if let Some(stream) = state.streams.get_mut(agent) {
            stream.queues = Some(report);
        }
    }

    async fn request_queues(&self, agent: &Name) -> Option<QueueReport> {
        let (sender, receiver) = oneshot::channel();
        let request_id = {
            let mut state = self.state.lock();
            if state.pending_requests.len() >= PENDING_REQUESTS_MAX {
                return None;
            }
            state.last_request_id += 1;
            let request_id = state.last_request_id;
            state.pending_requests.insert(request_id, (agent.clone(), sender));
            request_id
        };
        let is_sent = self.send(
            agent,
            controller_message::Body::AskQueues(AskQueues { question: request_id }),
        );
        let report = if is_sent {
            tokio::time::timeout(REPLY_TIMEOUT, receiver).await.ok()
        } else {
            None
        };
        self.state.lock().pending_requests.remove(&request_id);
        report?.ok()
    }

    /// Removes the progress of a finished job.
    pub fn forget(&self, job: JobId) {
        self.state.lock().progress.remove(&job);
    }

    /// The time since a running job last reported. For a job that has never reported, the time starts now, so that a
    /// new leader gives every job a full lease period.
    pub fn silence(&self, job: JobId) -> Duration {
        let now = self.clock.boot();
        let mut state = self.state.lock();
        let progress = state.progress.entry(job).or_insert(Progress {
            last: JobProgress::default(),
            seen_at: now,
        });
        now.saturating_sub(progress.seen_at)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.hub.state.lock();
        if state
            .streams
            .get(&self.agent)
            .is_some_and(|stream| stream.number == self.number)
        {
            state.streams.remove(&self.agent);
            // Fail the outstanding requests to this agent.
            state
                .pending_requests
                .retain(|_, (asked, _)| *asked != self.agent);
        }
    }
}

impl Fleet for Hub {
    fn cloned_agents(&self) -> Vec<Name> {
        let now = self.clock.boot();
        let mut state = self.state.lock();
        state
            .clones
            .retain(|_, seen| now.saturating_sub(*seen) < CLONE_TIMEOUT);
        state.clones.keys().cloned().collect()
    }

    fn hooks(&self) -> Vec<(Name, String)> {
        let state = self.state.lock();
        let streams = state.streams.iter();
        streams
            .flat_map(|(agent, stream)| stream.hooks.iter().map(|name| (agent.clone(), name.clone())))
            .collect()
    }

    fn protocol(&self, agent: &Name) -> Option<u32> {
        Some(self.state.lock().streams.get(agent)?.protocol)
    }

    fn has_automatic_tests(&self, agent: &Name) -> bool {
        let state = self.state.lock();
        state
            .streams
            .get(agent)
            .is_some_and(|stream| stream.has_automatic_tests)
    }

    fn is_under_pressure(&self, agent: &Name) -> bool {
        let state = self.state.lock();
        state
            .streams
            .get(agent)
            .is_some_and(|stream| stream.is_under_pressure)
    }

    fn address_probes(&self) -> Vec<(Name, Arc<[AddressProbe]>)> {
        let state = self.state.lock();
        let streams = state.streams.iter();
        streams
            .map(|(agent, stream)| (agent.clone(), Arc::clone(&stream.probes)))
            .collect()
    }

    fn scanner(&self, agent: &Name) -> Option<Arc<Scanner>> {
        self.state.lock().streams.get(agent)?.scanner.clone()
    }

    fn is_connected(&self, agent: &Name) -> bool {
        self.state.lock().streams.contains_key(agent)
    }

    fn last_seen(&self, agent: &Name) -> UnixMillis {
        self.state.lock().last_seen.get(agent).copied().unwrap_or(0)
    }

    fn connected(&self) -> usize {
        self.state.lock().streams.len()
    }

    fn progress(&self, job: JobId) -> Option<JobProgress> {
        self.state
            .lock()
            .progress
            .get(&job)
            .map(|progress| progress.last.clone())
    }

    fn progress_changes(&self) -> watch::Receiver<u64> {
        self.progress_changes.subscribe()
    }

    fn unchanged_until(&self, source: &SourceRef, job: JobId) -> Option<UnixMillis> {
        self.state.lock().unchanged.get(&source.agent)?.get(&job).copied()
    }

    fn queues(&self, agent: &Name) -> Option<QueueReport> {
        let state = self.state.lock();
        state.streams.get(agent).and_then(|stream| stream.queues.clone())
    }

    fn ask_queues<'a>(&'a self, agent: &'a Name) -> BoxFuture<'a, Option<QueueReport>> {
        Box::pin(self.request_queues(agent))
    }

    fn job_cancelled(&self, job: JobId, agent: &Name) {
        self.send(
            agent,
            controller_message::Body::Cancel(CancelJob {
                job: job.as_bytes().to_vec().into(),
            }),
        );
        self.forget(job);
    }

    fn limits_changed(&self, job: JobId, agent: &Name, limits: Limits) {
        let message = SetLimits {
            job: job.as_bytes().to_vec().into(),
            limits: Some(limits),
        };
        if !self.send(agent, controller_message::Body::Limits(message)) {
            tracing::debug!(%job, %agent, "cannot send the new limits to the agent; will retry");
        }
    }

    fn addresses_changed(&self, addresses: &[String]) {
        let agents: Vec<Name> = self.state.lock().streams.keys().cloned().collect();
        for agent in agents {
            // An agent that misses this message receives the addresses when it reconnects.
            self.send(
                &agent,
                controller_message::Body::Addresses(ControllerAddresses {
                    addresses: addresses.to_vec(),
                }),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ManualClock;

    #[test]
    fn an_agent_is_connected_until_its_newest_stream_ends() {
        let hub = Hub::new(Arc::new(ManualClock::new(5)));
        let name: Name = "web1".parse().unwrap();
        let (first, mut first_end) = mpsc::channel(1);
        let (second, mut second_end) = mpsc::channel(1);
        let old = hub.register(&name, 1, holdfast_proto::protocol::CURRENT, first);
        let new = hub.register(&name, 1, holdfast_proto::protocol::CURRENT, second);
        assert!(
            first_end
                .try_recv()
                .is_err_and(|e| e == mpsc::error::TryRecvError::Disconnected)
        );
        drop(old);
        assert!(hub.is_connected(&name));
        assert!(hub.send(&name, controller_message::Body::Cancel(CancelJob::default())));
        assert!(second_end.try_recv().is_ok());
        drop(new);
        assert!(!hub.is_connected(&name));
        assert_eq!(hub.last_seen(&name), 5);
    }

    #[test]
    fn silence_counts_from_the_last_report_or_the_first_check() {
        let clock = Arc::new(ManualClock::new(0));
        let hub = Hub::new(clock.clone());
        let job = JobId([1; 16]);
        clock.advance(Duration::from_secs(100));
        assert_eq!(hub.silence(job), Duration::ZERO);
        clock.advance(Duration::from_secs(7));
        assert_eq!(hub.silence(job), Duration::from_secs(7));
        hub.progressed(job, JobProgress::default());
        assert_eq!(hub.silence(job), Duration::ZERO);
    }
}
