//! The control streams that agents hold open, and what came through them last.

use super::followed::FollowedLists;
use crate::fleet::Fleet;
use futures::future::BoxFuture;
use holdfast_core::{Clock, JobId, Name, UnixMillis};
use holdfast_net::client::ADDRESSES_MAX;
use holdfast_proto::v1::{
    AddressProbe, AskQueues, CancelJob, ControllerAddresses, ControllerMessage, JobProgress, Limits,
    QueueReport, SetLimits, controller_message,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Messages to one agent that wait for its stream; a slower agent loses its stream and comes back.
pub const STREAM_QUEUE: usize = 64;

/// Questions about queues that wait for answers; more are not asked, which counts as no answer.
const QUESTIONS_MAX: usize = 256;
/// How long an answer is waited for. Agents answer from memory.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);

/// So long after its last attempt to connect, a second machine with an agent's identity counts as running. Agents try each 30 s.
const DOUBLE_TERM: Duration = Duration::from_secs(45);

/// The longest DNS name, with a port.
const ADDRESS_LEN_MAX: usize = 260;

struct Stream {
    number: u64,
    /// Of the agent's process.
    boot_id: u64,
    /// What the agent last said of its queues on this stream.
    queues: Option<QueueReport>,
    /// The names of its hook sections.
    hooks: Vec<String>,
    has_automatic_tests: bool,
    /// Its last test of the controller addresses.
    probes: Arc<[AddressProbe]>,
    /// Cancelled when a newer stream of the same agent takes its place.
    replaced: CancellationToken,
    messages: mpsc::Sender<ControllerMessage>,
}

struct Progress {
    last: JobProgress,
    /// Boot time of the last sign of life.
    seen: Duration,
}

#[derive(Default)]
struct State {
    next_number: u64,
    streams: BTreeMap<Name, Stream>,
    last_seen: BTreeMap<Name, UnixMillis>,
    /// When a second machine last came with an agent's identity, by the boot clock.
    doubles: BTreeMap<Name, Duration>,
    /// Of running jobs only; a job that is over is forgotten.
    progress: BTreeMap<JobId, Progress>,
    changes: u64,
    next_question: u64,
    /// Who was asked what, and who waits for it.
    questions: BTreeMap<u64, (Name, oneshot::Sender<QueueReport>)>,
}

/// All control streams of this controller. The lock is held for map operations only.
pub struct Hub {
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    clock: Arc<dyn Clock>,
    pub(crate) followed: FollowedLists,
}

/// A registered stream; the agent counts as connected until it is dropped or replaced.
pub struct Registration {
    hub: Arc<Hub>,
    agent: Name,
    number: u64,
    replaced: CancellationToken,
}

impl Registration {
    /// Returns when a newer stream of the same agent took this one's place.
    pub async fn replaced(&self) {
        self.replaced.cancelled().await;
    }
}

impl Hub {
    /// No agents yet.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            clock,
            followed: FollowedLists::default(),
        })
    }

    /// An agent's new stream; an older one of the same agent ends when its sender is dropped here.
    #[must_use]
    pub fn register(
        self: &Arc<Self>,
        agent: &Name,
        boot_id: u64,
        messages: mpsc::Sender<ControllerMessage>,
    ) -> Registration {
        let mut state = self.state.lock();
        state.next_number += 1;
        let number = state.next_number;
        let replaced = CancellationToken::new();
        let stream = Stream {
            number,
            boot_id,
            queues: None,
            hooks: Vec::new(),
            has_automatic_tests: false,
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

    /// Whether another process than this one holds the agent's stream and is alive: a copy of its machine, or the machine that
    /// this one is a copy of. Neither gets a job then.
    pub async fn is_double(&self, agent: &Name, boot_id: u64) -> bool {
        let is_other = |stream: &Stream| stream.boot_id != boot_id;
        let has_other = self.state.lock().streams.get(agent).is_some_and(is_other);
        // The stream of a process that was killed may stay for a while, and answers nothing.
        let is_double = has_other && self.ask(agent).await.is_some();
        if is_double {
            let now = self.clock.boot();
            self.state.lock().doubles.insert(agent.clone(), now);
        }
        is_double
    }

    /// Sends to a connected agent; says whether it was taken.
    pub fn send(&self, agent: &Name, body: controller_message::Body) -> bool {
        let state = self.state.lock();
        let message = ControllerMessage { body: Some(body) };
        state
            .streams
            .get(agent)
            .is_some_and(|stream| stream.messages.try_send(message).is_ok())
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

    /// Records which controller addresses a connected agent can reach. Keeps a bounded part, because it is outside input.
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

    /// An agent was heard of.
    pub fn seen(&self, agent: &Name) {
        self.state
            .lock()
            .last_seen
            .insert(agent.clone(), self.clock.wall());
    }

    /// A running job was heard of.
    pub fn progressed(&self, job: JobId, progress: JobProgress) {
        let seen = self.clock.boot();
        let mut state = self.state.lock();
        state.progress.insert(job, Progress { last: progress, seen });
        state.changes += 1;
        let changes = state.changes;
        drop(state);
        self.changes.send_replace(changes);
    }

    /// An agent said what waits there.
    pub fn queues_told(&self, agent: &Name, report: QueueReport) {
        let mut state = self.state.lock();
        let is_asked = |asked: &(Name, oneshot::Sender<_>)| asked.0 == *agent;
        if state.questions.get(&report.question).is_some_and(is_asked)
            && let Some((_, answer)) = state.questions.remove(&report.question)
        {
            // Whoever asked may have given up.
            let _ = answer.send(report.clone());
        }
        if let Some(stream) = state.streams.get_mut(agent) {
            stream.queues = Some(report);
        }
    }

    async fn ask(&self, agent: &Name) -> Option<QueueReport> {
        let (answer, answered) = oneshot::channel();
        let question = {
            let mut state = self.state.lock();
            if state.questions.len() >= QUESTIONS_MAX {
                return None;
            }
            state.next_question += 1;
            let question = state.next_question;
            state.questions.insert(question, (agent.clone(), answer));
            question
        };
        let asked = self.send(agent, controller_message::Body::AskQueues(AskQueues { question }));
        let report = if asked {
            tokio::time::timeout(ANSWER_PATIENCE, answered).await.ok()
        } else {
            None
        };
        self.state.lock().questions.remove(&question);
        report?.ok()
    }

    /// A job is over.
    pub fn forget(&self, job: JobId) {
        self.state.lock().progress.remove(&job);
    }

    /// How long ago a running job was last heard of. One that was never heard of counts from now: a
    /// new leader gives every job a full term.
    pub fn silence(&self, job: JobId) -> Duration {
        let now = self.clock.boot();
        let mut state = self.state.lock();
        let progress = state.progress.entry(job).or_insert(Progress {
            last: JobProgress::default(),
            seen: now,
        });
        now.saturating_sub(progress.seen)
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
            // Questions to it get no answer any more.
            state.questions.retain(|_, (asked, _)| *asked != self.agent);
        }
    }
}

impl Fleet for Hub {
    fn doubles(&self) -> Vec<Name> {
        let now = self.clock.boot();
        let mut state = self.state.lock();
        state
            .doubles
            .retain(|_, seen| now.saturating_sub(*seen) < DOUBLE_TERM);
        state.doubles.keys().cloned().collect()
    }

    fn hooks(&self) -> Vec<(Name, String)> {
        let state = self.state.lock();
        let streams = state.streams.iter();
        streams
            .flat_map(|(agent, stream)| stream.hooks.iter().map(|name| (agent.clone(), name.clone())))
            .collect()
    }

    fn has_automatic_tests(&self, agent: &Name) -> bool {
        let state = self.state.lock();
        state
            .streams
            .get(agent)
            .is_some_and(|stream| stream.has_automatic_tests)
    }

    fn address_probes(&self) -> Vec<(Name, Arc<[AddressProbe]>)> {
        let state = self.state.lock();
        let streams = state.streams.iter();
        streams
            .map(|(agent, stream)| (agent.clone(), Arc::clone(&stream.probes)))
            .collect()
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
        self.changes.subscribe()
    }

    fn queues(&self, agent: &Name) -> Option<QueueReport> {
        let state = self.state.lock();
        state.streams.get(agent).and_then(|stream| stream.queues.clone())
    }

    fn ask_queues<'a>(&'a self, agent: &'a Name) -> BoxFuture<'a, Option<QueueReport>> {
        Box::pin(self.ask(agent))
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
            // One that is not reached hears of them when it connects again.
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
        let old = hub.register(&name, 1, first);
        let new = hub.register(&name, 1, second);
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
    fn silence_counts_from_the_last_word_and_for_a_new_leader_from_now() {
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
