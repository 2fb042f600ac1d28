//! The leader's background task for drills: it starts scheduled ones, cleans up after every one, checks the real plan,
//! and writes the reports.
//!
//! A *drill* rehearses a recovery plan in scratch space. It is *open* until its report is written. The *real plan* is
//! the plan with its production targets, which a drill only checks.

use super::{
    report,
    status::drill_statuses,
    target::{Target, new_run},
};
use crate::{
    catalog::{
        Command, Queries as _,
        drills::{DrillChange, DrillQueries as _, OpenDrill},
        keys,
        model::{Job, JobState},
        recovery::{RecoveryChange, RecoveryQueries as _},
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    recovery::{PlanChecks, readiness::PlanCheckContext, succession::current},
};
use holdfast_core::{JobId, Name, UnixMillis};
use holdfast_recovery::{ReplacedAgents, Run, RunId, RunState};
use std::{collections::BTreeMap, time::Duration};

/// The poll interval while no drill is open.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval while a drill is open.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after the catalog refused to start a scheduled drill, for example during a real recovery.
const REFUSED_PAUSE_MS: u64 = 60_000;
/// How long a report waits for an offline agent. Its cleanup job stays queued afterwards.
const OFFLINE_WAIT_MS: u64 = 5 * 60_000;
/// Maximum number of cleanup jobs per agent. The agent also cleans up whenever it starts.
const CLEANUP_ATTEMPTS_MAX: u32 = 3;

/// The duty that starts and concludes drills.
pub(crate) struct Drills {
    checks: PlanChecks,
    /// When the last start of a plan's drill was refused.
    refused_at: BTreeMap<Name, UnixMillis>,
}

/// The next action for an open drill.
enum NextAction {
    /// Propose these catalog changes. An empty list means that the drill has to wait.
    Changes(Vec<DrillChange>),
    /// Start this check of the real plan.
    Check(Box<Run>),
}

impl Drills {
    pub(crate) fn new(checks: PlanChecks) -> Self {
        Self {
            checks,
            refused_at: BTreeMap::new(),
        }
    }
}

#[async_trait::async_trait]
impl Duty for Drills {
    fn name(&self) -> &'static str {
        "drills"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        let open: Vec<OpenDrill> = view.all(&[keys::DRILL_OPEN])?;
        let mut changes = Vec::new();
        // Advance the open drills.
        for drill in &open {
            let action_needed = next_action(&self.checks.check_context(&view, now), drill)?;
            match action_needed {
                NextAction::Changes(needed) => changes.extend(needed),
                NextAction::Check(check) => match leader
                    .propose(Command::Recovery(RecoveryChange::Start(check)))
                    .await
                {
                    // A refusal means that other checks of the plan are in progress. They end within their timeout, and
                    // a later step tries again.
                    Ok(_) | Err(Error::Refused(_)) => {}
                    Err(error) => return Err(error),
                },
            }
        }
        // Start the scheduled drills that are due.
        self.refused_at
            .retain(|_, at| now.abs_diff(*at) < REFUSED_PAUSE_MS);
        for status in drill_statuses(&view, now)? {
            let name = &status.plan.name;
            let is_blocked =
                self.refused_at.contains_key(name) || open.iter().any(|drill| drill.plan == *name);
            if !is_blocked && status.next_at.is_some_and(|at| at <= now) {
                let context = self.checks.check_context(&view, now);
                let run = new_run(
                    &context,
                    JobId::generate(),
                    status.plan,
                    Target::Planned,
                    ReplacedAgents::default(),
                )?;
                changes.push(DrillChange::Start(Box::new(run)));
            }
        }
        // Propose the collected changes.
        let mut done = None;
        for change in changes {
            let (action, object) = change.describe();
            let started_plan = match &change {
                DrillChange::Start(run) => Some(run.plan.name.clone()),
                _ => None,
            };
            match leader.propose(Command::Drill(change)).await {
                Ok(_) => done = Some(format!("{action} {object}")),
                Err(Error::Refused(refusal)) => {
                    tracing::warn!(action, object, %refusal, "cannot advance a drill; will retry");
                    self.refused_at.extend(started_plan.map(|plan| (plan, now)));
                }
                Err(error) => return Err(error),
            }
        }
        let pause = if open.is_empty() {
            IDLE_POLL_INTERVAL
        } else {
            ACTIVE_POLL_INTERVAL
        };
        Ok(Next { pause, done })
    }
}

/// Decides the next action: none while the drill runs, then cleanup jobs, then a check of the real plan, then the
/// report. The check follows the cleanup, so that it neither adds to the RTO nor finds the disk filled with scratch
/// data.
fn next_action(context: &PlanCheckContext<'_>, drill: &OpenDrill) -> Result<NextAction> {
    let (view, now) = (context.view, context.now);
    let run = view.recovery_run(drill.run)?;
    if run.as_ref().is_some_and(|run| !run.state.is_over()) {
        return Ok(NextAction::Changes(Vec::new()));
    }
    // Clean up the scratch space on each agent that still exists.
    let (mut changes, mut jobs, mut is_waiting) = (Vec::new(), Vec::<Job>::new(), false);
    for cleanup in &drill.cleanup {
        if view.agent(&cleanup.agent)?.is_none() {
            continue;
        }
        let job = cleanup.job.map(|job| view.job(job)).transpose()?.flatten();
        let needs_job = job
            .as_ref()
            .is_none_or(|job| matches!(job.state, JobState::Failed | JobState::Interrupted));
        if needs_job && cleanup.attempts < CLEANUP_ATTEMPTS_MAX {
            changes.push(DrillChange::CleanUp {
                plan: drill.plan.clone(),
                run: drill.run,
                agent: cleanup.agent.clone(),
                job: JobId::generate(),
            });
        } else if let Some(job) = job {
            is_waiting |= job.state == JobState::Running
                || (!job.state.is_over() && now.saturating_sub(job.created_at) < OFFLINE_WAIT_MS);
            jobs.push(job);
        }
    }
    if is_waiting || !changes.is_empty() {
        return Ok(NextAction::Changes(changes));
    }
    // Check the real plan, unless the drill was abandoned.
    let id = check_id(drill.run);
    let check = view.recovery_run(id)?;
    match (&run, &check) {
        (Some(run), None) if run.state != RunState::Abandoned => {
            let plan = current::written(view, &drill.plan)?;
            let check = context.new_check(
                id,
                plan.as_ref().unwrap_or(&run.plan),
                run.replaced_agents.clone(),
            )?;
            return Ok(NextAction::Check(Box::new(check)));
        }
        (_, Some(check)) if !check.state.is_over() => return Ok(NextAction::Changes(Vec::new())),
        _ => {}
    }
    // Write the report.
    let earlier_drills = view.drill_records(&drill.plan)?;
    let report = run
        .zip(view.meta()?)
        .map(|(run, meta)| report::build(meta.cluster, &run, check.as_ref(), &jobs, &earlier_drills, now));
    Ok(NextAction::Changes(vec![DrillChange::Finish {
        plan: drill.plan.clone(),
        run: drill.run,
        report: report.map(Box::new),
    }]))
}

/// The ID of a drill's check. It is derived from the drill's ID, so that a new leader finds the check.
fn check_id(drill: RunId) -> RunId {
    let mut id = *drill.as_bytes();
    // Keep the first six bytes, which are the timestamp.
    id[6..].copy_from_slice(&blake3::hash(drill.as_bytes()).as_bytes()[..10]);
    JobId(id)
}
