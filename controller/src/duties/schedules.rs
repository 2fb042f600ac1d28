//! Begins the runs that policies plan.

use crate::{
    catalog::{
        Command, Queries as _,
        model::{JobState, JobWork},
    },
    duty::{Duty, Leading, Next},
    error::{Error, Result},
    fleet::Fleet,
    policies::Policies,
    scheduling::{Wait, outlook, waits_for_window, who},
};
use holdfast_core::{ErrorKind, JobId, Name, SourceRef, UnixMillis, limits};
use holdfast_policy::{Priority, admit};
use std::{sync::Arc, time::Duration};

/// How often it is looked whether a run is due.
const LOOK: Duration = Duration::from_secs(1);
/// Longest time for which nothing is looked up while nothing changed.
const LOOK_ANEW_MS: u64 = 60_000;
/// Planned backups of the whole fleet at one time: stores and lines are shared, and the first ones are done sooner.
pub(crate) const AT_ONCE: usize = 32;

/// Begins planned runs.
pub struct Schedules {
    fleet: Arc<dyn Fleet>,
    /// Applied index of the last look, and the time of the next.
    seen: (u64, UnixMillis),
}

impl Schedules {
    /// The duty over the connected agents.
    #[must_use]
    pub fn new(fleet: Arc<dyn Fleet>) -> Self {
        Self { fleet, seen: (0, 0) }
    }
}

/// A run that can begin.
struct DueRun {
    source: SourceRef,
    agent: Name,
    planned: UnixMillis,
    begins: UnixMillis,
    priority: Priority,
}

#[async_trait::async_trait]
impl Duty for Schedules {
    fn name(&self) -> &'static str {
        "schedules"
    }

    async fn step(&mut self, leading: &Leading) -> Result<Next> {
        let (view, now) = (leading.view(), leading.now());
        let index = view.applied_index();
        if self.seen.0 == index && now < self.seen.1 {
            return Ok(Next::idle(LOOK));
        }
        let mut next_look = now + LOOK_ANEW_MS;
        let mut due = Vec::new();
        let policies = Policies::read(&view)?;
        let mut after = None;
        loop {
            let page = view.sources(after.as_deref(), limits::LIST_PAGE)?;
            for source in &page.items {
                let Some(outlook) = outlook(&view, &policies, source, now)? else {
                    continue;
                };
                if let Some(deadline) = outlook.deadline_to_fix {
                    let source = source.source.clone();
                    leading.propose(Command::FixDeadline { source, deadline }).await?;
                }
                if let Some(at) = outlook.fresh_until.filter(|at| *at >= now) {
                    next_look = next_look.min(at);
                }
                let Some(run) = outlook.run else { continue };
                if run.begins > now {
                    next_look = next_look.min(run.begins);
                } else if source.active_job.is_none() && source.open_session.is_none() {
                    // Who is away changes no index.
                    next_look = now;
                    if let Ok(agent) = who(source, self.fleet.as_ref()) {
                        due.push(DueRun {
                            source: source.source.clone(),
                            agent,
                            planned: run.planned,
                            begins: run.begins,
                            priority: outlook.policy.policy.priority,
                        });
                    }
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        self.seen = (index, next_look);
        if due.is_empty() || view.gc_run()?.is_some_and(|run| !run.is_beside) {
            return Ok(Next::idle(LOOK));
        }
        // Within a priority, the run that has waited longest is first.
        due.sort_by_key(|run| run.begins);
        let mut running = Vec::new();
        for job in view.active_jobs(None)? {
            // A backup that waits for its host or its window must not hold up the others.
            let is_active = job.state == JobState::Running
                || (self.fleet.is_connected(&job.agent) && !waits_for_window(&view, &job, now)?);
            if job.work == JobWork::Backup && is_active {
                running.push(policies.priority(&view, &job.source)?);
            }
        }
        let mut begun = Vec::new();
        for run in admit(due.into_iter().map(|run| (run.priority, run)), &running, AT_ONCE) {
            let command = Command::RunPlanned {
                job: JobId::generate(),
                source: run.source.clone(),
                agent: run.agent,
                planned: run.planned,
            };
            match leading.propose(command).await {
                Ok(_) => begun.push(run.source.to_string()),
                // One of its cluster's other sources is being backed up, or somebody was faster.
                Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                    tracing::debug!(source = %run.source, %refusal, "a scheduled backup is waiting");
                }
                Err(error) => return Err(error),
            }
        }
        if begun.is_empty() {
            return Ok(Next::idle(LOOK));
        }
        tracing::info!(sources = begun.join(" "), "starting scheduled backups");
        Ok(Next::did(
            LOOK,
            format!("started the backup of {}", begun.join(", ")),
        ))
    }
}

/// Why a run that is due has not begun.
#[must_use]
pub(crate) fn why_waits(
    source: &crate::catalog::model::Source,
    fleet: &dyn Fleet,
    running: usize,
    is_collecting: bool,
) -> Option<Wait> {
    if source.active_job.is_some() {
        return Some(Wait::Running);
    }
    match who(source, fleet) {
        Err(wait) => Some(wait),
        Ok(_) if is_collecting => Some(Wait::Collecting),
        Ok(_) => (running >= AT_ONCE).then_some(Wait::Queue(running)),
    }
}
