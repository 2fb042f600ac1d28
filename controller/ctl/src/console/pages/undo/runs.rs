//! Runs the previews and undos, one at a time, and keeps their states in memory.

use crate::{
    cli::UndoArgs,
    cluster::Cluster,
    commands::undo::{self, Prepared},
    console::http::failure::Failure,
};
use holdfast_core::{
    ErrorKind, Result,
    fault::{conflict, internal, not_found},
    message,
};
use holdfast_job::undo::Report;
use holdfast_restore::Interruption;
use minijinja::{Value, context, value::Serde};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// Maximum number of previews and undos to remember.
const RUNS_MAX: usize = 64;
/// After this time, a preview expires, and the users' data that it has stored on this machine is removed.
const PREVIEW_LIFETIME: Duration = Duration::from_secs(30 * 60);
/// Seconds between reloads of a page while the work is in progress.
const REFRESH_SECONDS: u32 = 2;
/// How long the console waits for interrupted work to stop its temporary server before it exits.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The new `state`, `result` and `prepared` of a run.
type Done = (&'static str, Value, Option<Arc<Prepared>>);

struct Run {
    /// The template values of the form.
    request: Value,
    /// The name by which the template knows the state.
    state: &'static str,
    /// The template values of the outcome or the failure.
    result: Value,
    /// Present while the undo can be confirmed.
    prepared: Option<Arc<Prepared>>,
    is_working: bool,
    cancel: Arc<AtomicBool>,
    interruption: Interruption,
}

impl Run {
    fn expire(&mut self) {
        if self.prepared.take().is_some() {
            (self.state, self.result) = ("expired", context! {});
        }
    }
}

/// The runs by their numbers, which are never reused.
#[derive(Default)]
pub(in crate::console) struct Runs(Mutex<BTreeMap<usize, Run>>);

impl Runs {
    /// Starts a preview, and returns its number. Earlier previews expire, because each can occupy much disk space.
    pub(super) fn preview(
        self: &Arc<Self>,
        mut cluster: Cluster,
        args: UndoArgs,
        request: Value,
    ) -> Result<usize> {
        let mut runs = self.0.lock();
        if runs.values().any(|run| run.is_working) {
            let busy = conflict("Another undo or its preview is running.");
            return Err(busy.with_hint("Wait until it has finished, or cancel it."));
        }
        runs.values_mut().for_each(Run::expire);
        let id = runs.last_key_value().map_or(1, |(last, _)| last + 1);
        runs.retain(|other, _| id - other < RUNS_MAX);
        // Cancelling this undo must not affect other requests.
        cluster.interruption = Interruption::default();
        let run = Run {
            request,
            state: "preparing",
            result: context! {},
            prepared: None,
            is_working: true,
            cancel: Arc::clone(&args.cancel),
            interruption: cluster.interruption.clone(),
        };
        runs.insert(id, run);
        self.spawn(id, cluster, async move |cluster| {
            let prepared = Box::pin(undo::prepare(cluster, &args)).await?;
            let report = Box::pin(prepared.run(cluster, false)).await?;
            let outcome = &report.outcome;
            // Like the command, offer no confirmation for an undo that would be rolled back or change nothing.
            let state = match outcome.conflicts() {
                1.. if args.stops_at_conflicts() => "conflicts",
                0 if outcome.changed() == 0 && outcome.objects.is_empty() => "unchanged",
                _ => "preview",
            };
            let result = result_view(&report);
            Ok((state, result, (state == "preview").then(|| Arc::new(prepared))))
        });
        Ok(id)
    }

    /// Starts the undo of a preview. Does nothing unless the preview can be confirmed; the run's page shows why.
    pub(super) fn commit(self: &Arc<Self>, mut cluster: Cluster, id: usize) -> Result<()> {
        let mut runs = self.0.lock();
        let run = find(&mut runs, id)?;
        let Some(prepared) = run.prepared.take() else {
            return Ok(());
        };
        (run.state, run.result, run.is_working) = ("running", context! {}, true);
        cluster.interruption = run.interruption.clone();
        self.spawn(id, cluster, async move |cluster| {
            let outcome = Box::pin(prepared.run(cluster, true)).await;
            let report = match outcome {
                Err(fault) if fault.kind == ErrorKind::ApprovalNeeded => {
                    let result = context! { failure => Failure::from(fault).view() };
                    return Ok(("approval", result, Some(prepared)));
                }
                outcome => outcome?,
            };
            let state = match (report.outcome.is_committed, report.outcome.conflicts()) {
                (true, _) => "undone",
                (false, 0) => "unchanged",
                (false, _) => "conflicts",
            };
            Ok((state, result_view(&report), None))
        });
        Ok(())
    }

    /// Runs `work` on a thread that may block, independently of the browser's connection, and stores its result.
    fn spawn(
        self: &Arc<Self>,
        id: usize,
        cluster: Cluster,
        work: impl AsyncFnOnce(&Cluster) -> Result<Done> + Send + 'static,
    ) {
        let (runs, runtime) = (Arc::clone(self), tokio::runtime::Handle::current());
        let cluster = Arc::new(cluster);
        let shared = Arc::clone(&cluster);
        let task = tokio::task::spawn_blocking(move || runtime.block_on(work(shared.as_ref())));
        tokio::spawn(async move {
            let done = task.await.map_err(|error| internal(error.to_string()));
            let (state, result, prepared) = done.and_then(|done| done).unwrap_or_else(|fault| {
                (
                    "failed",
                    context! { failure => Failure::from(fault).view() },
                    None,
                )
            });
            if let Some(run) = runs.0.lock().get_mut(&id) {
                run.result = context! { notices => Serde(cluster.notices.recorded()), ..result };
                (run.state, run.prepared, run.is_working) = (state, prepared, false);
            }
            tokio::time::sleep(PREVIEW_LIFETIME).await;
            if let Some(run) = runs.0.lock().get_mut(&id) {
                run.expire();
            }
        });
    }

    pub(super) fn cancel(&self, id: usize) -> Result<()> {
        let mut runs = self.0.lock();
        let run = find(&mut runs, id)?;
        run.interruption.cancel(&run.cancel);
        run.expire();
        Ok(())
    }

    /// The template values of a run.
    pub(super) fn view(&self, id: usize) -> Result<Value> {
        let mut runs = self.0.lock();
        let run = find(&mut runs, id)?;
        let values = context! {
            state => run.state,
            refresh => run.is_working.then_some(REFRESH_SECONDS),
            is_cancelling => run.cancel.load(Relaxed),
            result => run.result.clone(),
            ..run.request.clone()
        };
        Ok(values)
    }

    /// The template values of all runs, newest first.
    pub(in crate::console) fn list(&self) -> Value {
        let runs = self.0.lock();
        let entry =
            |(id, run): (&usize, &Run)| context! { id => *id, state => run.state, ..run.request.clone() };
        runs.iter().rev().map(entry).collect()
    }

    /// Interrupts the work in progress, waits for it, and removes the files of the previews.
    pub(in crate::console) async fn stop(&self) {
        for run in self.0.lock().values().filter(|run| run.is_working) {
            run.interruption.cancel(&run.cancel);
            if run.state == "running" {
                message!("warning: an undo was interrupted; preview it again to see what remains to be done");
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.0.lock().values().any(|run| run.is_working) && Instant::now() < deadline {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        self.0.lock().values_mut().for_each(Run::expire);
    }
}

fn find(runs: &mut BTreeMap<usize, Run>, id: usize) -> Result<&mut Run> {
    let missing = || not_found("The console no longer has this undo.");
    runs.get_mut(&id).ok_or_else(missing)
}

fn result_view(report: &Report) -> Value {
    context! {
        outcome => Serde(&report.outcome),
        edges => undo::report::edges(report).join("\n"),
        conflicts => report.outcome.conflicts(),
        conflicts_file => report.conflicts_file.clone(),
        agent => report.agent.clone(),
    }
}
