//! Duties: background tasks that run only while this node is the leader. Contains the `Duty` trait, the supervisor loop
//! that runs each duty, and the status board that `get tasks` reads.

use crate::{
    catalog::{
        Actor, CatalogView, Command, Reply,
        maintenance::{MaintenanceChange, MaintenanceRecord},
    },
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::UnixMillis;
use holdfast_net::retry::Backoff;
use openraft::async_runtime::WatchReceiver as _;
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
/// The limit of that pause, which keeps a long step from making the next one overdue.
const IDLE_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The time in which every duty must finish a step.
const STEP_TIME_MAX: Duration = Duration::from_millis(DAY_MS);
/// The time in which a round of work must be completed after it has become due.
const ROUND_TIME_MAX_MS: u64 = 3 * DAY_MS;
/// How long a task may catch up, for example after a week without power, before it counts as overdue.
pub(crate) const CATCH_UP_TIME: Duration = Duration::from_secs(300);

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
    /// When the duty must have completed its next work. It is asked before the first step, and after each step.
    fn deadline(&self, _view: &CatalogView) -> Result<Deadline> {
        Ok(Deadline::NextStep)
    }
    /// Whether the duty is catching up. It then pauses only for as long as its last step took.
    fn is_behind(&self, _now: UnixMillis) -> bool {
        false
    }
}

/// When a duty becomes overdue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deadline {
    /// If it finishes no step for a day.
    NextStep,
    /// At this catalog time.
    At(UnixMillis),
}

impl Deadline {
    /// The deadline of a duty that records its rounds with [`LeaderTerm::schedule_round`]. `due_at` applies while the
    /// cluster level does not permit that record.
    pub(crate) fn of_round(view: &CatalogView, duty: &str, due_at: Option<UnixMillis>) -> Result<Self> {
        let due_at = MaintenanceRecord::read(view)?.due.get(duty).copied().or(due_at);
        Ok(due_at.map_or(Self::NextStep, |at| {
            Self::At(at.saturating_add(ROUND_TIME_MAX_MS))
        }))
    }
}

/// The deadline of a duty or another periodic task, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TaskDeadline {
    pub task: String,
    pub at: UnixMillis,
    pub is_overdue: bool,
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
    pub fn idle(pause: Duration) -> Self {
        Self { pause, done: None }
    }

    /// The result of a step that did the work described by `summary`.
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
    pub async fn propose(&self, command: Command) -> Result<Reply> {
        if leader_term(&self.catalog) != Some(self.term) {
            return Err(Error::Unavailable("this node is no longer the leader".into()));
        }
        self.catalog.propose(Actor::System, None, command).await
    }

    /// Records when a duty's next round is due, so that restarts cannot postpone it.
    pub(crate) async fn schedule_round(&self, duty: &str, at: UnixMillis) -> Result<()> {
        self.propose(Command::Maintenance(MaintenanceChange::Schedule {
            task: duty.into(),
            at,
        }))
        .await?;
        Ok(())
    }

    /// Returns when a duty's next round is due, but no later than `latest`. That time is recorded if none was.
    pub(crate) async fn next_round(&self, duty: &str, latest: UnixMillis) -> Result<UnixMillis> {
        match MaintenanceRecord::read(&self.view())?.due.get(duty) {
            Some(recorded) => Ok(latest.min(*recorded)),
            None => self.schedule_round(duty, latest).await.map(|()| latest),
        }
    }

    /// The locally applied catalog, which is complete on the leader.
    pub fn view(&self) -> CatalogView {
        self.catalog.view()
    }

    /// The catalog handle.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The current catalog time.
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
pub struct Board(Arc<Mutex<BoardState>>);

#[derive(Debug, Default)]
struct BoardState {
    duties: BTreeMap<&'static str, DutyState>,
    /// Each duty's deadline, and when it stated it.
    deadlines: BTreeMap<&'static str, (Deadline, Instant)>,
    /// When each task was first seen to have missed its deadline.
    late_since: BTreeMap<String, Instant>,
    overdue: Vec<String>,
}

impl Board {
    /// Returns a copy of the current states.
    pub fn states(&self) -> Vec<(&'static str, DutyState)> {
        let states = &self.0.lock().duties;
        states
            .iter()
            .map(|(name, state)| (*name, state.clone()))
            .collect()
    }

    /// The deadlines of the duties, and of the `others` tasks. Each of those comes with the time for which it may
    /// have to wait before it can catch up.
    pub(crate) fn deadlines(
        &self,
        now: UnixMillis,
        others: Vec<(String, UnixMillis, Duration)>,
    ) -> Vec<TaskDeadline> {
        let BoardState {
            deadlines,
            late_since,
            overdue,
            ..
        } = &mut *self.0.lock();
        let duties = deadlines.iter().map(|(name, (deadline, stated_at))| {
            let at = match deadline {
                Deadline::At(at) => *at,
                // Timers stop while the host is suspended, so that time does not count.
                Deadline::NextStep => (now + STEP_TIME_MAX.as_millis() as u64)
                    .saturating_sub(stated_at.elapsed().as_millis() as u64),
            };
            ((*name).to_owned(), at, Duration::ZERO)
        });
        let (earlier, mut all) = (std::mem::take(late_since), Vec::new());
        for (task, at, wait) in duties.chain(others) {
            let since = (at < now).then(|| earlier.get(&task).copied().unwrap_or_else(Instant::now));
            late_since.extend(since.map(|since| (task.clone(), since)));
            let is_overdue = since.is_some_and(|since| since.elapsed() > wait + CATCH_UP_TIME);
            all.push(TaskDeadline { task, at, is_overdue });
        }
        *overdue = (all.iter().filter(|deadline| deadline.is_overdue))
            .map(|deadline| deadline.task.clone())
            .collect();
        all
    }

    /// The tasks that were overdue at the last call of [`Self::deadlines`].
    pub(crate) fn overdue(&self) -> Vec<String> {
        self.0.lock().overdue.clone()
    }

    /// If the deadline cannot be read, the previous one remains in force.
    fn record_deadline(&self, duty: &dyn Duty, view: &CatalogView) {
        if let Ok(deadline) = duty.deadline(view) {
            self.0
                .lock()
                .deadlines
                .insert(duty.name(), (deadline, Instant::now()));
        }
    }

    fn record_step(
        &self,
        name: &'static str,
        now: UnixMillis,
        outcome: &Result<Next>,
        failure: Option<String>,
    ) {
        let states = &mut self.0.lock().duties;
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
    let own_id = catalog.raft().metrics().borrow_watched().id;
    catalog
        .leader()
        .filter(|(leader, _)| *leader == own_id)
        .map(|(_, term)| term)
}

/// Runs one step of a duty and records it on the board. Returns `None` unless this node is the leader.
pub(crate) async fn run_step(duty: &mut dyn Duty, catalog: &Catalog, board: &Board) -> Option<Result<Next>> {
    let leader = LeaderTerm {
        catalog: catalog.clone(),
        term: leader_term(catalog)?,
    };
    let outcome = duty.step(&leader).await;
    board.record_step(duty.name(), catalog.now(), &outcome, duty.failure());
    board.record_deadline(duty, &catalog.view());
    Some(outcome)
}

/// Runs a duty whenever this node is the leader, until `stop` is cancelled. A failed step is retried with exponential
/// backoff.
pub async fn supervise(mut duty: Box<dyn Duty>, catalog: Catalog, board: Board, stop: CancellationToken) {
    let mut backoff = Backoff::between(RETRY_BACKOFF);
    board.record_deadline(&*duty, &catalog.view());
    loop {
        let started = Instant::now();
        let wait = match run_step(&mut *duty, &catalog, &board).await {
            None => LEADER_POLL_INTERVAL,
            Some(Ok(next)) => {
                backoff.reset();
                let factor = if duty.is_behind(catalog.now()) {
                    1
                } else {
                    IDLE_FACTOR
                };
                next.pause.max(IDLE_TIME_MAX.min(started.elapsed() * factor))
            }
            Some(Err(error)) => {
                tracing::warn!(duty = duty.name(), %error, "background task failed; will retry");
                backoff.advance()
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_overdue_once_it_has_failed_to_catch_up() {
        let board = Board::default();
        let is_overdue = |at| board.deadlines(100, vec![("scrub".into(), at, Duration::ZERO)])[0].is_overdue;
        assert!(!is_overdue(50));
        *board.0.lock().late_since.get_mut("scrub").unwrap() -= CATCH_UP_TIME * 2;
        assert!(is_overdue(60));
        assert_eq!(board.overdue(), ["scrub"]);
        assert!(!board.deadlines(100, vec![("scrub".into(), 60, STEP_TIME_MAX)])[0].is_overdue);
        assert!(!is_overdue(100));
        assert!(!is_overdue(50), "the next delay starts again");
    }
}
