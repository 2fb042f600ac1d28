//! Duties: what only the leader does, for as long as it leads. One supervisor for all of them, and a board on which `get tasks` reads
//! how each one goes.

use crate::{
    catalog::{Actor, CatalogView, Command, Reply},
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::UnixMillis;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often a node looks whether it leads.
const LEADER_CHECK: Duration = Duration::from_secs(1);
/// First and longest pause after a step that failed.
const PAUSE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// How much longer a duty rests than it worked: disks and processors are for backups first.
const REST: u32 = 10;

/// Something that the leader does again and again.
#[async_trait::async_trait]
pub trait Duty: Send + 'static {
    /// Its name, for people.
    fn name(&self) -> &'static str;
    /// Does what is to be done now, and says how long nothing is. What was begun in another term may be done by now: each step looks
    /// anew.
    async fn step(&mut self, leading: &Leading) -> Result<Next>;
    /// A failure that no later attempt has resolved. It remains on the board while the duty idles between attempts.
    fn failure(&self) -> Option<String> {
        None
    }
}

/// What comes after a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Next {
    /// How long to wait.
    pub pause: Duration,
    /// What the step did; none when there was nothing to do.
    pub done: Option<String>,
}

impl Next {
    /// Nothing was to be done.
    #[must_use]
    pub fn idle(pause: Duration) -> Self {
        Self { pause, done: None }
    }

    /// Something was.
    #[must_use]
    pub fn did(pause: Duration, what: impl Into<String>) -> Self {
        Self {
            pause,
            done: Some(what.into()),
        }
    }
}

/// The leader's claim, for one term. Only the supervisor makes one.
pub struct Leading {
    catalog: Catalog,
    term: u64,
}

impl Leading {
    /// Has the cluster agree on a command, if this node still leads in the same term.
    ///
    /// # Errors
    /// As of [`Catalog::propose`], and `Unavailable` once the term is over.
    pub async fn propose(&self, command: Command) -> Result<Reply> {
        if term_of(&self.catalog) != Some(self.term) {
            return Err(Error::Unavailable("this node is no longer the leader".into()));
        }
        self.catalog.propose(Actor::System, None, command).await
    }

    /// The catalog as applied here, which a leader has whole.
    #[must_use]
    pub fn view(&self) -> CatalogView {
        self.catalog.view()
    }

    /// The catalog's handle.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Catalog time.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        self.catalog.now()
    }
}

/// How a duty goes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct DutyState {
    /// When its last step ended; 0 = none has.
    pub stepped_at: UnixMillis,
    /// When a step last did something; 0 = none has.
    pub done_at: UnixMillis,
    /// What that was.
    pub done: String,
    /// Why the last step failed; empty when it did not.
    pub error: String,
}

/// The states of all duties by name.
#[derive(Debug, Default, Clone)]
pub struct Board(Arc<Mutex<BTreeMap<&'static str, DutyState>>>);

impl Board {
    /// As they are now.
    #[must_use]
    pub fn states(&self) -> Vec<(&'static str, DutyState)> {
        let states = self.0.lock();
        states
            .iter()
            .map(|(name, state)| (*name, state.clone()))
            .collect()
    }

    fn note(&self, name: &'static str, now: UnixMillis, outcome: &Result<Next>, failure: Option<String>) {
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

fn term_of(catalog: &Catalog) -> Option<u64> {
    let own = catalog.raft().metrics().borrow().id;
    catalog
        .leader()
        .filter(|(leader, _)| *leader == own)
        .map(|(_, term)| term)
}

/// Carries a duty out whenever this node leads, until told to stop. A step that fails is tried again, ever later.
pub async fn carry_out(mut duty: Box<dyn Duty>, catalog: Catalog, board: Board, stop: CancellationToken) {
    let mut pause = PAUSE.0;
    loop {
        let wait = match term_of(&catalog) {
            None => LEADER_CHECK,
            Some(term) => {
                let leading = Leading {
                    catalog: catalog.clone(),
                    term,
                };
                let began = Instant::now();
                let outcome = duty.step(&leading).await;
                let rest = began.elapsed() * REST;
                board.note(duty.name(), catalog.now(), &outcome, duty.failure());
                match outcome {
                    Ok(next) => {
                        pause = PAUSE.0;
                        next.pause.max(rest)
                    }
                    Err(error) => {
                        tracing::warn!(duty = duty.name(), %error, "background task failed; will retry");
                        let wait = pause;
                        pause = (pause * 2).min(PAUSE.1);
                        wait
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
