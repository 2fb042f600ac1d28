//! The previews and restores since the console started, and their states. They are kept only in memory.

use super::{preview::Preview, task::Task};
use crate::rows::JobRow;
use holdfast_core::{ErrorKind, Fault, JobId, Result, fault::not_found};
use holdfast_restore::{Interruption, Progress};
use minijinja::{Value, context, value::Serde};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

/// Maximum number of previews and restores to remember, apart from restores that still run in this process.
const RUNS_MAX: usize = 64;
/// Maximum number of previews that can still be started. Each holds connections to the controller.
const PREVIEWS_MAX: usize = 8;
/// After this time, a preview no longer describes the target and the archive well enough.
const PREVIEW_LIFETIME: Duration = Duration::from_secs(30 * 60);

pub(super) type Pending = Arc<Preview>;

#[derive(Clone)]
pub(super) enum State {
    Previewed(Pending, Instant),
    Expired,
    /// The restore runs in this process.
    Running(Controls),
    /// The request to the controller has not been answered yet.
    Submitting,
    /// The controller created no job. The request can be submitted again after its approval.
    NeedsApproval(Pending, Fault),
    /// An agent runs the job, or has run it.
    Submitted(JobId),
    /// The template values of the result.
    Finished(Value),
}

/// Shared with a restore that runs in this process.
#[derive(Clone, Default)]
pub(super) struct Controls {
    pub(super) target: String,
    /// Whether the restore can be resumed after this process has been killed.
    pub(super) is_resumable: bool,
    pub(super) progress: Arc<Progress>,
    pub(super) cancel: Arc<AtomicBool>,
    pub(super) interruption: Interruption,
    pub(super) is_starting_server: Arc<AtomicBool>,
}

struct Run {
    preview: Value,
    state: State,
}

/// The runs by their numbers, which are never reused.
#[derive(Default)]
pub(in crate::console) struct Runs(Mutex<BTreeMap<u64, Run>>);

impl Runs {
    pub(super) fn add(&self, preview: Preview) -> u64 {
        let mut runs = self.0.lock();
        let id = runs.last_key_value().map_or(1, |(last, _)| last + 1);
        runs.insert(
            id,
            Run {
                preview: preview.view.clone(),
                state: State::Previewed(Arc::new(preview), Instant::now()),
            },
        );
        let previews = runs
            .values_mut()
            .rev()
            .filter(|run| matches!(run.state, State::Previewed(..)));
        previews
            .skip(PREVIEWS_MAX)
            .for_each(|run| run.state = State::Expired);
        runs.retain(|other, run| {
            id - other < RUNS_MAX as u64 || matches!(run.state, State::Running(_) | State::Submitting)
        });
        id
    }

    /// The template values of a run's preview, and its state.
    pub(super) fn get(&self, id: u64) -> Result<(Value, State)> {
        let mut runs = self.0.lock();
        let run = find(&mut runs, id)?;
        Ok((run.preview.clone(), run.state.clone()))
    }

    /// Marks a previewed restore as started, and returns it with its controls. Of several concurrent calls, only one
    /// succeeds; the others return `None`.
    pub(super) fn claim(&self, id: u64) -> Result<Option<(Pending, Controls)>> {
        let mut runs = self.0.lock();
        let is_busy = runs.values().any(|run| matches!(run.state, State::Running(_)));
        let run = find(&mut runs, id)?;
        let conflict =
            |message: &str, hint: &str| Err(Fault::new(ErrorKind::Conflict, message).with_hint(hint));
        let pending = match &run.state {
            State::Previewed(pending, _) | State::NeedsApproval(pending, _) => Arc::clone(pending),
            State::Expired => return conflict("This preview has expired.", "Preview the restore again."),
            _ => return Ok(None),
        };
        let controls = Controls {
            target: pending.destination.clone(),
            is_resumable: matches!(pending.task, Task::Files(..)),
            interruption: pending.interruption.clone(),
            ..Controls::default()
        };
        run.state = match pending.task.is_local() {
            // Run only one local restore at a time, because their targets could overlap.
            true if is_busy => {
                return conflict(
                    "Another restore to this machine is running.",
                    "Start this one after it has finished. The Restores page lists it.",
                );
            }
            true => State::Running(controls.clone()),
            false => State::Submitting,
        };
        Ok(Some((pending, controls)))
    }

    /// The restore that runs in this process, if any.
    pub(super) fn running(&self) -> Option<Controls> {
        self.0.lock().values().find_map(|run| match &run.state {
            State::Running(controls) => Some(controls.clone()),
            _ => None,
        })
    }

    pub(super) fn set(&self, id: u64, state: State) {
        if let Some(run) = self.0.lock().get_mut(&id) {
            run.state = state;
        }
    }

    /// The template values of the runs that were started, newest first. `jobs` has the states of those on agents.
    pub(super) fn started(&self, jobs: &[JobRow]) -> Value {
        let runs = self.0.lock();
        let started = runs.iter().rev().filter_map(|(id, run)| {
            let mut outcome = None;
            let mut job = None;
            let state = match &run.state {
                State::Previewed(..) | State::Expired => return None,
                State::Running(_) => "Running",
                State::NeedsApproval(..) => "Needs approval",
                State::Submitting => "Submitting",
                State::Submitted(submitted) => {
                    job = jobs.iter().find(|row| row.id == *submitted);
                    "Sent to the agent"
                }
                State::Finished(values) => {
                    outcome = Some(values.clone());
                    "Ended"
                }
            };
            let job = Value::from(Serde(job));
            Some(context! { id => *id, state, outcome, job, preview => run.preview.clone() })
        });
        started.collect()
    }
}

/// Looks up a run, and marks its preview as expired if it is too old.
fn find(runs: &mut BTreeMap<u64, Run>, id: u64) -> Result<&mut Run> {
    let run = runs.get_mut(&id).ok_or_else(|| {
        not_found("The console no longer has this restore.")
            .with_hint("Restores on agents are listed with the jobs.")
    })?;
    if matches!(&run.state, State::Previewed(_, at) if at.elapsed() > PREVIEW_LIFETIME) {
        run.state = State::Expired;
    }
    Ok(run)
}
