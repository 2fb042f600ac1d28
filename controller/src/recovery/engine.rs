//! Advances the active recovery runs on the leader. All state except notifications in transit is in the catalog, so a
//! new leader simply continues.

use super::{consistency::Comparison, launch, notify, step_outcome};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply,
        model::{Job, JobWork},
        recovery::{NewJob, RecoveryChange, RecoveryQueries as _},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    raft::Catalog,
    secrets::ChannelSource,
};
use futures::FutureExt as _;
use holdfast_core::{UnixMillis, limits};
use holdfast_policy::format_duration;
use holdfast_recovery::{Operation, Phase, Run, RunId, StepOutcome, StepRun, StepState};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{task::JoinHandle, time::Instant};
use tokio_util::sync::CancellationToken;

/// How often timeouts and notification deliveries are checked while the catalog does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Extra time before the controller times out an action. Agents enforce that timeout themselves, and their error is
/// more specific.
const ACTION_GRACE_MS: u64 = 15_000;

/// Advances runs whenever the catalog changes, until `stop` is cancelled. Unlike a duty, it does not pause between
/// steps, because pauses add to the RTO. Recovery points include the streamed WAL in `tails`.
pub async fn advance_runs(
    catalog: Catalog,
    tails: TailSpans,
    fleet: Arc<dyn Fleet>,
    channels: impl Into<ChannelSource>,
    stop: CancellationToken,
) {
    let mut applied = catalog.subscribe();
    let mut engine = Engine {
        catalog,
        tails,
        fleet,
        channels: channels.into(),
        started_at: Instant::now(),
        deliveries: BTreeMap::new(),
    };
    let work = async move {
        loop {
            applied.borrow_and_update();
            // With no active run (`false`), wait for a catalog change. Otherwise also wake up to check timeouts.
            let changed = match engine.advance_all().await {
                Ok(false) => applied.changed().await,
                Ok(true) => tokio::time::timeout(POLL_INTERVAL, applied.changed())
                    .await
                    .unwrap_or(Ok(())),
                Err(error) => {
                    tracing::warn!(%error, "cannot advance a recovery run; will retry");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    Ok(())
                }
            };
            if changed.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// The delivery of one attempt of a `notify` step.
enum Delivery {
    Sending(JoinHandle<StepOutcome>),
    /// The outcome, kept until the catalog has recorded it.
    Done(StepOutcome),
}

struct Engine {
    catalog: Catalog,
    tails: TailSpans,
    fleet: Arc<dyn Fleet>,
    channels: ChannelSource,
    started_at: Instant,
    /// Keyed by run, step index and attempt.
    deliveries: BTreeMap<(RunId, usize, u32), Delivery>,
}

impl Engine {
    /// Advances every active run, and returns whether there is any. An error in one run does not hold up the others.
    async fn advance_all(&mut self) -> Result<bool> {
        let active = self.catalog.view().active_recovery_runs()?;
        self.deliveries.retain(|(run, ..), _| active.contains(run));
        let mut result = Ok(!active.is_empty());
        for id in active {
            if let Err(error) = self.advance(id).await {
                result = Err(error);
            }
        }
        result
    }

    /// Records the outcomes of finished steps and starts at most one new step. The resulting log entry wakes the loop
    /// for the next step.
    async fn advance(&mut self, id: RunId) -> Result<()> {
        let (view, now) = (self.catalog.view(), self.catalog.now());
        let Some(stored) = view.recovery_run(id)? else {
            return Ok(());
        };
        let (mut run, mut to_cancel) = (stored.clone(), Vec::<Job>::new());
        for index in 0..run.steps.len() {
            to_cancel.extend(self.observe(&mut run, index, now)?);
        }
        if let Some(index) = run.advance(now) {
            let mut started = run.clone();
            let proposed = match self.start(&view, &mut started, index, now) {
                Ok(to_create) => self.propose(started, to_create, &to_cancel).await,
                Err(error) => Err(error),
            };
            let refusal = match proposed {
                Err(Error::Refused(refusal)) if !refusal.kind.is_transient() => refusal,
                other => return other,
            };
            // The step cannot start, so record a failed attempt. If the step has run before, keep the IDs of its jobs,
            // so that a later retry of a restore repeats the same jobs.
            let step = &run.steps[index];
            let jobs = if step.has_run {
                step.jobs.clone()
            } else {
                Vec::new()
            };
            run.start_step(index, jobs, now);
            run.finish_step(index, StepOutcome::NotStarted(refusal.text), now);
        }
        if run == stored && to_cancel.is_empty() {
            return Ok(());
        }
        self.propose(run, Vec::new(), &to_cancel).await
    }

    /// Starts a step, and returns the jobs to create. The first restore fixes the run's consistent point.
    fn start(&self, view: &CatalogView, run: &mut Run, index: usize, now: UnixMillis) -> Result<Vec<NewJob>> {
        if run.phase == Phase::Main && matches!(run.steps[index].task.operation, Operation::Restore(_)) {
            for finding in self.comparison(view, now).fix_point(run)? {
                run.add_finding(finding);
            }
        }
        launch::start(view, &self.tails, &*self.fleet, run, index, now)
    }

    fn comparison<'a>(&'a self, view: &'a CatalogView, now: UnixMillis) -> Comparison<'a> {
        Comparison {
            view,
            tails: &self.tails,
            fleet: &*self.fleet,
            now,
        }
    }

    /// Finishes a step if it has an outcome. Otherwise returns the jobs to cancel because of a timeout or a stop
    /// request.
    fn observe(&mut self, run: &mut Run, index: usize, now: UnixMillis) -> Result<Vec<Job>> {
        let step = &run.steps[index];
        let outcome = match (step.state, &step.task.operation) {
            (StepState::Running, Operation::Notify(_)) => self.deliver(run, index)?,
            (StepState::Running, _) => return self.observe_jobs(run, index, now),
            (StepState::Waiting, _) => None,
            _ => return Ok(Vec::new()),
        };
        let timeout = step.task.timeout_ms;
        let has_timed_out = now >= step.started_at.saturating_add(timeout);
        let timeout_outcome = || {
            has_timed_out
                .then(|| StepOutcome::Failed(format!("timed out after {}", format_duration(timeout))))
        };
        if let Some(outcome) = outcome.or_else(timeout_outcome) {
            run.finish_step(index, outcome, now);
        }
        Ok(Vec::new())
    }

    /// Finishes a running step once all its jobs have ended. Until then, returns the jobs to cancel.
    fn observe_jobs(&self, run: &mut Run, index: usize, now: UnixMillis) -> Result<Vec<Job>> {
        let (view, step) = (self.catalog.view(), &run.steps[index]);
        let found: Option<Vec<Job>> = step.jobs.iter().map(|id| view.job(*id)).collect::<Result<_>>()?;
        let Some(mut jobs) = found else {
            run.finish_step(
                index,
                StepOutcome::Interrupted("the record of its job has expired".into()),
                now,
            );
            return Ok(Vec::new());
        };
        if jobs.iter().all(|job| job.state.is_over()) {
            step_outcome::finish(&view, &self.tails, run, index, &jobs)?;
            if run.phase == Phase::Main
                && run.steps[index].task.operation.recovers_data()
                && let Some(finding) = self.comparison(&view, now).measure(run)?
            {
                run.add_finding(finding);
            }
            return Ok(Vec::new());
        }
        jobs.retain(|job| !job.state.is_over());
        let timed_out = jobs.iter().any(|job| self.has_timed_out(step, job, now));
        jobs.retain(|job| self.has_timed_out(step, job, now) || run.cancels(step, job.started_at != 0));
        run.steps[index].timed_out |= timed_out;
        Ok(jobs)
    }

    fn has_timed_out(&self, step: &StepRun, job: &Job, now: UnixMillis) -> bool {
        let timeout = step.task.timeout_ms;
        // The job has not started, so its timeout counts from the start of the step.
        if job.started_at == 0 {
            return now >= step.started_at.saturating_add(timeout);
        }
        // Shortly after a change of leader, the agent may have finished the job without having reconnected to report
        // it. Allow one lease period before timing the job out.
        if self.started_at.elapsed() < limits::LEASE_TTL {
            return false;
        }
        let grace = if matches!(job.work, JobWork::Action(_)) {
            ACTION_GRACE_MS
        } else {
            0
        };
        now >= job.started_at.saturating_add(timeout).saturating_add(grace)
    }

    /// Starts the delivery of a `notify` step if this leader has not done so, and returns its outcome once it is known.
    fn deliver(&mut self, run: &Run, index: usize) -> Result<Option<StepOutcome>> {
        let step = &run.steps[index];
        let Operation::Notify(settings) = &step.task.operation else {
            return Ok(None);
        };
        let cluster = self
            .catalog
            .view()
            .meta()?
            .map(|meta| meta.name)
            .unwrap_or_default();
        let available = self.channels.current()?;
        let delivery = self
            .deliveries
            .entry((run.id, index, step.attempts))
            .or_insert_with(|| {
                let (channels, problems) = notify::channels(&available, settings);
                let message = notify::message(cluster, run, settings, step.started_at);
                Delivery::Sending(tokio::spawn(notify::send(channels, problems, message)))
            });
        if let Delivery::Sending(task) = &mut *delivery
            && let Some(joined) = task.now_or_never()
        {
            *delivery = Delivery::Done(joined.unwrap_or_else(|error| StepOutcome::Failed(error.to_string())));
        }
        Ok(match delivery {
            Delivery::Sending(_) => None,
            Delivery::Done(outcome) => Some(outcome.clone()),
        })
    }

    async fn propose(&self, run: Run, create: Vec<NewJob>, cancel: &[Job]) -> Result<()> {
        let (id, plan, kind, state) = (run.id, run.plan.name.clone(), run.kind, run.state);
        let change = RecoveryChange::Update {
            run: Box::new(run),
            create,
            cancel: cancel.iter().map(|job| job.id).collect(),
        };
        let trace = self.catalog.view().recovery_trace(id)?;
        let (_, reply) = self
            .catalog
            .propose_traced(Actor::System, None, trace, Command::Recovery(change))
            .await?;
        if matches!(reply, Reply::Put { changed: true, .. }) {
            for job in cancel {
                self.fleet.job_cancelled(job.id, &job.agent);
            }
            if !state.is_active() {
                tracing::info!(run = %id, %plan, kind = kind.as_str(), state = state.as_str(), "a recovery run ended");
            }
        }
        Ok(())
    }
}
