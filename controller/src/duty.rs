//! Duties: background tasks that run only while this node is the leader. Contains the `Duty` trait, the supervisor loop
//! that runs each duty, and the status board that `get tasks` reads.

pub use crate::compat::in_duty::*;

use crate::{
    catalog::{Actor, CatalogView, Command, Reply},
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::UnixMillis;
use holdfast_net::retry::Backoff;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often a node checks whether it has become the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed step.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// After a step, a duty pauses at least this many times the step's duration, because backups have priority on disks and
/// CPUs.
const IDLE_FACTOR: u32 = 10;

/// A background task that the leader runs repeatedly.
#[async_trait::async_trait]
pub trait Duty: Send + 'static {
    /// The duty's display name.
    fn name(&self) -> &'static str;
    /// Does the work that is due, and returns how long to pause. Every step must read the current state again, because
    /// work started in another term may have finished.
    async fn step(&mut self, leading: &LeaderTerm) -> Result<Next>;
    /// A failure that no later attempt has resolved. It remains on the board while the duty idles between attempts.
    fn failure(&self) -> Option<String> {
        None
    }
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Next {
    /// How long to wait before the next step.
    pub pause: Duration,
    /// A description of what the step did, or `None` if it was idle.
    pub done: Option<String>,
}

impl Next {
    /// The result of a step that had nothing to do.
    #[must_use]
    pub fn idle(pause: Duration) -> Self {
        Self { pause, done: None }
    }

    /// The result of a step that did the work described by `summary`.
    #[must_use]
    pub fn did(pause: Duration, summary: impl Into<String>) -> Self {
        Self {
            pause,
            done: Some(summary.into()),
        }
    }

    /// The result of a step that did `action`, such as "deleted", to each of `objects`. It was idle if there are none.
    pub(crate) fn did_each(pause: Duration, action: &str, objects: &[String]) -> Self {
        let done = (!objects.is_empty()).then(|| format!("{action} {}", objects.join(", ")));
        Self { pause, done }
    }
}

/// A handle to the catalog that is valid for one term of leadership. Only the supervisor creates one.
pub struct LeaderTerm {
    catalog: Catalog,
    term: u64,
}

impl LeaderTerm {
    /// Proposes a command, if this node is still the leader in the same term.
    ///
    /// # Errors
    /// Those of [`Catalog::propose`], and `Unavailable` once the term has ended.
    pub async fn propose(&self, command: Command) -> Result<Reply> {
        if leader_term(&self.catalog) != Some(self.term) {
            return Err(Error::Unavailable("this node is no longer the leader".into()));
        }
        self.catalog.propose(Actor::System, None, command).await
    }

    /// The locally applied catalog, which is complete on the leader.
    #[must_use]
    pub fn view(&self) -> CatalogView {
        self.catalog.view()
    }

    /// The catalog handle.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The current catalog time.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        self.catalog.now()
    }
}

/// The status of one duty.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct DutyState {
    /// When its last step finished; 0 if none has.
    pub stepped_at: UnixMillis,
    /// When a step last did any work; 0 if none has.
    pub done_at: UnixMillis,
    /// A description of that work.
    pub done: String,
    /// The error of the last step; empty if it succeeded.
    pub error: String,
}

/// The status of every duty, by name.
#[derive(Debug, Default, Clone)]
pub struct Board(Arc<Mutex<BTreeMap<&'static str, DutyState>>>);

impl Board {
    /// Returns a copy of the current states.
    #[must_use]
    pub fn states(&self) -> Vec<(&'static str, DutyState)> {
        let states = self.0.lock();
        states
            .iter()
            .map(|(name, state)| (*name, state.clone()))
            .collect()
    }

    fn record_step(
        &self,
        name: &'static str,
        now: UnixMillis,
        outcome: &Result<Next>,
        failure: Option<String>,
    ) {
        let mut states = self.0.lock();
        let state = states.entry(name).or_default();
        state.stepped_at = now;
        match outcome {
            Ok(next) => {
                state.error = failure.unwrap_or_default();
                if let Some(done) = &next.done {
                    (state.done_at, state.done) = (now, done.clone());
                }
            }
            Err(error) => state.error = error.to_string(),
        }
    }
}

/// The current term, if this node is the leader.
fn leader_term(catalog: &Catalog) -> Option<u64> {
    let own_id = catalog.raft().metrics().borrow().id;
    catalog
        .leader()
        .filter(|(leader, _)| *leader == own_id)
        .map(|(_, term)| term)
}

/// Runs a duty whenever this node is the leader, until `stop` is cancelled. A failed step is retried with exponential
/// backoff.
pub async fn supervise(mut duty: Box<dyn Duty>, catalog: Catalog, board: Board, stop: CancellationToken) {
    let mut backoff = Backoff::between(RETRY_BACKOFF);
    loop {
        let wait = match leader_term(&catalog) {
            None => LEADER_POLL_INTERVAL,
            Some(term) => {
                let leader = LeaderTerm {
                    catalog: catalog.clone(),
                    term,
                };
                let started = Instant::now();
                let outcome = duty.step(&leader).await;
                let min_pause = started.elapsed() * IDLE_FACTOR;
                board.record_step(duty.name(), catalog.now(), &outcome, duty.failure());
                match outcome {
                    Ok(next) => {
                        backoff.reset();
                        next.pause.max(min_pause)
                    }
                    Err(error) => {
                        tracing::warn!(duty = duty.name(), %error, "background task failed; will retry");
                        backoff.advance()
                    }
                }
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}
