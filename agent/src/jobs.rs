//! Manages the jobs on this agent. A controller offers a job, the agent accepts it, the cluster decides to start it,
//! and the agent reports its progress and result.

pub mod backup;
mod dispatch;
mod inventory;
mod low_priority;
pub mod restore_process;
mod slots;

use crate::{
    actions,
    on_change::Watches,
    restore::{history, service::RestoreService, test_restore},
};
use dispatch::{execute, source_of};
use holdfast_core::{Code, ErrorKind, JobId, SourceRef, fault};
use holdfast_driver_postgres::jobs::standby::monitor::Standbys;
use holdfast_engine::job_context::JobContext;
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    job_context::{PROGRESS_INTERVAL, failed},
    limits::JobLimits,
    sources,
    state::State,
};
use holdfast_net::{client::ClientTls, host_limits, metrics::Metrics};
use holdfast_proto::v1::{
    AgentMessage, JobOffer, JobResult, JobUpdate, SetLimits, agent_message, job_offer, job_update,
};
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, family::Family};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::{mpsc, watch};
use tracing::Instrument as _;

/// Maximum number of messages to the controllers that are queued while the control stream is slow.
pub const OUTBOX_LEN: usize = 64;
/// Maximum number of offers that wait for a free slot. The controllers repeat any others later.
const WAITING_OFFERS_MAX: usize = 1024;
/// The number of recent results that are sent again after a reconnect, in case the stream broke before they arrived.
const RECENT_RESULTS_MAX: usize = 64;

struct RunningJob {
    attempt: u32,
    class: slots::Class,
    cancel: Arc<AtomicBool>,
    limits: Arc<JobLimits>,
}

#[derive(Default)]
struct JobTable {
    /// Offers that were accepted but not yet started or dropped, by job and attempt.
    accepted: BTreeMap<(JobId, u32), JobOffer>,
    /// Offers that wait for a free slot, in order of arrival.
    waiting: VecDeque<(JobId, JobOffer)>,
    running: BTreeMap<JobId, RunningJob>,
    /// One lock per source, held during its backup. A new backup therefore starts only after the threads of a cancelled
    /// one have exited.
    source_locks: BTreeMap<SourceRef, Arc<tokio::sync::Mutex<()>>>,
    /// Jobs that were cancelled on request, as opposed to those that lost their lease.
    cancelled: BTreeSet<JobId>,
    /// The agent is shutting down. Running jobs are abandoned without a result, and the controllers offer them again.
    stopping: bool,
    recent_results: VecDeque<AgentMessage>,
    /// The queue of messages to the controller on the current control stream.
    outbox: Option<mpsc::Sender<AgentMessage>>,
}

/// All jobs of this process. They outlive the control stream.
#[derive(Clone)]
pub struct Jobs {
    state: Arc<State>,
    /// The configuration for jobs that start from now on.
    config: Arc<watch::Sender<Arc<Config>>>,
    tls: ClientTls,
    /// The service that runs restores, unless this process runs them itself.
    restores: Option<RestoreService>,
    table: Arc<Mutex<JobTable>>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) standbys: Arc<Standbys>,
    scratch_lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of finished jobs by outcome.
    finished_jobs: Family<Vec<(&'static str, String)>, Counter>,
    bytes_sent: Counter,
}

impl Jobs {
    /// Creates an empty job table and registers its metrics.
    pub fn new(
        state: Arc<State>,
        config: Arc<Config>,
        tls: ClientTls,
        restores: Option<RestoreService>,
        metrics: &Metrics,
    ) -> Self {
        let (finished_jobs, bytes_sent) = (Family::default(), Counter::default());
        metrics.register(|registry| {
            registry.register(
                "agent_jobs_ended",
                "Finished jobs by outcome",
                finished_jobs.clone(),
            );
            registry.register(
                "agent_bytes_sent",
                "Bytes of packs sent and acknowledged",
                bytes_sent.clone(),
            );
        });
        Self {
            state,
            config: Arc::new(watch::Sender::new(config)),
            tls,
            restores,
            table: Arc::default(),
            watches: Arc::default(),
            standbys: Arc::default(),
            scratch_lock: Arc::default(),
            finished_jobs,
            bytes_sent,
        }
    }

    /// Subscribes to the configuration that new jobs use.
    pub fn settings(&self) -> watch::Receiver<Arc<Config>> {
        self.config.subscribe()
    }

    /// Replaces the configuration for jobs that start from now on.
    pub fn configure(&self, config: Arc<Config>) {
        self.config.send_replace(config);
    }

    /// Removes, in the background, the files that test restores of earlier processes left behind. New test restores
    /// wait until that is done.
    pub fn clear_scratch(&self) {
        let Some(root) = self.config.borrow().scratch.clone() else {
            return;
        };
        // No job can hold the lock yet, so this always succeeds.
        let Ok(guard) = Arc::clone(&self.scratch_lock).try_lock_owned() else {
            return;
        };
        let (restores, state) = (self.restores.clone(), Arc::clone(&self.state));
        tokio::spawn(async move {
            let _guard = guard;
            let delegated = match restores {
                Some(service) => service.clear_scratch(&state.membership, &root).await,
                None => Ok(false),
            };
            // `Ok(false)` means that there is no restore service, so this process clears the directory.
            let cleared = match delegated {
                Ok(true) => Ok(()),
                Ok(false) => blocking(move || test_restore::clear(&root)).await,
                Err(error) => Err(error),
            };
            if let Err(error) = cleared {
                tracing::warn!(%error, "cannot search for leftover test restore directories");
            }
        });
    }

    /// Returns the IDs of the running jobs and of those whose results will be sent again. The controllers must not
    /// treat these jobs as lost.
    pub fn known(&self) -> Vec<bytes::Bytes> {
        let table = self.table.lock();
        let running = table.running.keys().map(|job| job.as_bytes().to_vec().into());
        let finished = table
            .recent_results
            .iter()
            .filter_map(|message| match &message.body {
                Some(agent_message::Body::Update(update)) => Some(update.job.clone()),
                _ => None,
            });
        running.chain(finished).collect()
    }

    /// Switches to a new control stream, and resends the results that may have been lost with the old one.
    pub fn attach(&self, outbox: mpsc::Sender<AgentMessage>) {
        let mut table = self.table.lock();
        // The controllers repeat their offers on each new stream.
        table.accepted.clear();
        table.waiting.clear();
        for result in &table.recent_results {
            // The outbox can hold all retained results.
            let _ = outbox.try_send(result.clone());
        }
        table.outbox = Some(outbox);
    }

    /// Handles a new or repeated offer, which is accepted as soon as a slot is free. If an older attempt of the job is
    /// still running, the controllers have abandoned it, so it is cancelled and must finish first.
    pub fn offered(&self, offer: JobOffer) {
        let Ok(job) = JobId::try_from(&offer.job[..]) else {
            return;
        };
        let mut table = self.table.lock();
        if let Some(running) = table.running.get(&job) {
            if running.attempt >= offer.attempt {
                return;
            }
            running.cancel.store(true, Ordering::Relaxed);
        }
        let attempt = offer.attempt;
        if table.accepted.contains_key(&(job, attempt)) {
            drop(table);
            // Acknowledge the offer again, in case the first acceptance was lost.
            return self.send(update_message(job, attempt, job_update::What::Accepted(true)));
        }
        table.accepted.retain(|(other, _), _| *other != job);
        let position = table.waiting.iter().position(|(other, _)| *other == job);
        match position {
            Some(position) => table.waiting[position].1 = offer,
            None if table.waiting.len() < WAITING_OFFERS_MAX => table.waiting.push_back((job, offer)),
            None => {}
        }
        drop(table);
        self.accept_waiting();
    }

    /// Accepts as many waiting offers as there are free slots.
    fn accept_waiting(&self) {
        loop {
            let mut table = self.table.lock();
            let Some(position) = slots::next_offer(&table) else {
                return;
            };
            let Some((job, offer)) = table.waiting.remove(position) else {
                return;
            };
            let attempt = offer.attempt;
            table.accepted.insert((job, attempt), offer);
            drop(table);
            self.send(update_message(job, attempt, job_update::What::Accepted(true)));
        }
    }

    /// Starts an accepted job after the cluster has assigned it to this agent.
    pub fn started(&self, job: &[u8], attempt: u32) {
        let Ok(job) = JobId::try_from(job) else { return };
        let mut table = self.table.lock();
        let Some(offer) = table.accepted.remove(&(job, attempt)) else {
            return;
        };
        // Invalid limits make the job fail before it does any work, so the default is only a placeholder.
        let limits = host_limits::from_wire(offer.limits.clone()).unwrap_or_default();
        let mut context = JobContext::new(
            (job, attempt),
            Arc::clone(&self.state),
            Arc::clone(&self.config.borrow()),
            self.tls.clone(),
            &limits,
            Arc::clone(&self.scratch_lock),
        );
        context.setups = holdfast_drivers::setups();
        let running = RunningJob {
            attempt,
            class: slots::Class::of(&offer),
            cancel: Arc::clone(&context.cancel),
            limits: Arc::clone(&context.limits),
        };
        if table.running.insert(job, running).is_some() {
            return;
        }
        slots::displace_automatic_test(&mut table, &offer);
        drop(table);
        tokio::spawn(self.clone().run_job(Arc::new(context), offer));
    }

    /// Discards an accepted offer, because another agent got the job or the job is finished.
    pub fn dropped(&self, job: &[u8], attempt: u32) {
        if let Ok(job) = JobId::try_from(job) {
            self.table.lock().accepted.remove(&(job, attempt));
            self.accept_waiting();
        }
    }

    /// Cancels a job. A job that has not started here yet never starts.
    pub fn cancel(&self, job: &[u8]) {
        let Ok(job) = JobId::try_from(job) else { return };
        let mut table = self.table.lock();
        table.accepted.retain(|(accepted, _), _| *accepted != job);
        table.waiting.retain(|(waiting, _)| *waiting != job);
        if let Some(running) = table.running.get(&job) {
            running.cancel.store(true, Ordering::Relaxed);
            table.cancelled.insert(job);
        }
        drop(table);
        self.accept_waiting();
    }

    /// Applies new resource limits to a job after those of its source have changed.
    pub fn set_limits(&self, message: SetLimits) {
        let SetLimits { job, limits } = message;
        let Ok(job) = JobId::try_from(&job[..]) else {
            return;
        };
        let new_limits = match host_limits::from_wire(limits.clone()) {
            Ok(new_limits) => new_limits,
            Err(reason) => {
                return tracing::warn!(%job, why = reason, "the new limits are invalid; keeping the previous ones");
            }
        };
        let mut table = self.table.lock();
        let accepted = table.accepted.iter_mut().filter(|((id, _), _)| *id == job);
        accepted.for_each(|(_, offer)| offer.limits.clone_from(&limits));
        let waiting = table.waiting.iter_mut().filter(|(id, _)| *id == job);
        waiting.for_each(|(_, offer)| offer.limits.clone_from(&limits));
        let running = table.running.get(&job).map(|running| Arc::clone(&running.limits));
        drop(table);
        if let Some(limits) = running {
            tracing::info!(
                %job,
                bandwidth = new_limits.bandwidth,
                read_rate = new_limits.read_rate,
                cpu_weight = new_limits.cpu_weight,
                io_class = new_limits.io.map(holdfast_core::IoClass::as_str),
                "applying new limits"
            );
            limits.set(&new_limits);
        }
    }

    fn cancel_all(&self) {
        let mut table = self.table.lock();
        table.stopping = true;
        table
            .running
            .values()
            .for_each(|running| running.cancel.store(true, Ordering::Relaxed));
    }

    /// Cancels all jobs, and waits up to `timeout` for them to finish.
    pub async fn stop(&self, timeout: Duration) {
        self.cancel_all();
        let all_ended = async {
            while !self.table.lock().running.is_empty() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let _ = tokio::time::timeout(timeout, all_ended).await;
    }

    /// Runs a job to completion, and reports its progress and result.
    async fn run_job(self, context: Arc<JobContext>, offer: JobOffer) {
        let span = tracing::info_span!("job", job = %context.job, attempt = context.attempt);
        context.begin_trace(&span, &offer);
        let result = async {
            tokio::select! {
                result = self.execute(&context, &offer) => history::record(&context, &offer, result).await,
                never = self.report_progress(&context) => match never {},
            }
        }
        .instrument(span)
        .await;
        let result = self.finish_job(&context, result);
        context.trace.finish(result.as_ref());
        self.accept_waiting();
        let Some(result) = result else { return };
        self.finished_jobs
            .get_or_create(&vec![("state", result.state.clone())])
            .inc();
        self.bytes_sent.inc_by(context.stats.progress().sent);
        let message = update_message(context.job, context.attempt, job_update::What::Result(result));
        // A result is sent again only after a reconnect, so wait for space in the outbox or for the end of the stream.
        if let Some(outbox) = self.keep_result(message.clone()) {
            let _ = outbox.send(message).await;
        }
    }

    /// Keeps a result for later control streams, and returns the outbox of the current one.
    fn keep_result(&self, message: AgentMessage) -> Option<mpsc::Sender<AgentMessage>> {
        let mut table = self.table.lock();
        if table.recent_results.len() == RECENT_RESULTS_MAX {
            table.recent_results.pop_front();
        }
        table.recent_results.push_back(message);
        table.outbox.clone()
    }

    /// Removes a job from the table and returns the result to report. Returns `None` if the agent is shutting down and
    /// the job should be offered again.
    fn finish_job(&self, context: &JobContext, result: JobResult) -> Option<JobResult> {
        let mut table = self.table.lock();
        table.running.remove(&context.job);
        let was_cancelled = table.cancelled.remove(&context.job);
        let is_interrupted = result.error_kind == ErrorKind::Interrupted.as_str();
        // The session of a cancelled job is closed, which can make its calls fail before it notices the cancellation.
        if was_cancelled && result.has_failed() {
            return Some(JobResult {
                state: "cancelled".into(),
                ..result
            });
        }
        let is_abandoned = is_interrupted && !was_cancelled && table.stopping;
        (!is_abandoned).then_some(result)
    }

    /// Reports progress until the future is dropped.
    async fn report_progress(&self, context: &JobContext) -> Infallible {
        loop {
            tokio::select! {
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
                () = context.limits.changed() => {}
            }
            let progress = job_update::What::Progress(context.progress());
            self.send(update_message(context.job, context.attempt, progress));
        }
    }

    /// Checks that a job may run, then runs it in the restore service or in this process.
    async fn execute(&self, context: &Arc<JobContext>, offer: &JobOffer) -> JobResult {
        if let Err(reason) = host_limits::from_wire(offer.limits.clone()) {
            return JobResult {
                limits: Some(context.limits.in_force()),
                ..failed(&fault::invalid(format!("limits: {reason}")))
            };
        }
        let is_restore = matches!(
            offer.work,
            Some(
                job_offer::Work::Restore(_)
                    | job_offer::Work::ClusterRestore(_)
                    | job_offer::Work::SourceRestore(_)
            )
        );
        // `begins_restore` records the attempt, and returns false if it must not run again.
        if is_restore && !self.state.begins_restore(context.job, context.attempt) {
            return failed(&fault::denied(
                "this restore has already run and is not repeated, to protect data written since then. The \
                 controller's state was probably rolled back. To restore again, start a new restore",
            ));
        }
        if let Err(error) = actions::record_start(context, offer).await {
            return failed(&error);
        }
        if let Some(service) = &self.restores
            && let Some(result) = service.carry_out(context, offer).await
        {
            return result;
        }
        let warning = match (&offer.work, &offer.source) {
            (Some(job_offer::Work::Backup(_)), Some(source))
                if source.agent == self.state.membership.name.as_str() =>
            {
                self.watches.backup_starts(&source.source, &offer.job)
            }
            _ => None,
        };
        let mut result = execute(context, offer, self.source_lock(offer), self.restores.as_ref()).await;
        result
            .findings
            .extend(sources::findings(Code::Warning, Vec::from_iter(warning)));
        // Read the limits after the job has run, so that the result shows their final values.
        JobResult {
            limits: Some(context.limits.in_force()),
            ..result
        }
    }

    fn source_lock(&self, offer: &JobOffer) -> Arc<tokio::sync::Mutex<()>> {
        let mut table = self.table.lock();
        match source_of(offer) {
            Ok(source) => Arc::clone(table.source_locks.entry(source).or_default()),
            Err(_) => Arc::default(),
        }
    }

    /// Queues a message if the outbox has space. Progress reports and acceptances are repeated, so they may be lost.
    fn send(&self, message: AgentMessage) {
        if let Some(outbox) = &self.table.lock().outbox {
            let _ = outbox.try_send(message);
        }
    }
}

fn update_message(job: JobId, attempt: u32, content: job_update::What) -> AgentMessage {
    let update = JobUpdate {
        job: job.as_bytes().to_vec().into(),
        attempt,
        what: Some(content),
    };
    AgentMessage {
        body: Some(agent_message::Body::Update(update)),
    }
}
