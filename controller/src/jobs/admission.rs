//! Decides by priority which backups and requested test restores get an agent's slots. Other jobs do not use them.

use crate::{
    catalog::{
        CatalogView,
        model::{Job, JobState, JobWork},
    },
    error::Result,
    policies::Policies,
    scheduling::waits_for_window,
};
use holdfast_core::{JobId, Name, UnixMillis, limits::AGENT_JOBS_MAX};
use holdfast_policy::admit;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the queued jobs that must wait for a slot. `active` must contain all unfinished jobs of the agents
/// concerned.
///
/// An agent starts jobs in the order in which they are offered, so it is offered no more than it can start.
pub(crate) fn held_back(view: &CatalogView, active: &[Job], now: UnixMillis) -> Result<BTreeSet<JobId>> {
    let mut by_agent: BTreeMap<&Name, Vec<&Job>> = BTreeMap::new();
    for job in active {
        if matches!(job.work, JobWork::Backup | JobWork::TestRestore(_)) && !job.is_automatic_test() {
            by_agent.entry(&job.agent).or_default().push(job);
        }
    }
    by_agent.retain(|_, jobs| jobs.len() > AGENT_JOBS_MAX);
    let mut held = BTreeSet::new();
    if by_agent.is_empty() {
        return Ok(held);
    }
    let policies = Policies::read(view)?;
    for mut jobs in by_agent.into_values() {
        jobs.sort_by_key(|job| job.created_at);
        let (mut waiting, mut running) = (Vec::new(), Vec::new());
        for job in jobs {
            let priority = policies.priority(view, &job.source)?;
            match job.state {
                JobState::Running => running.push(priority),
                JobState::Queued if job.not_before > now => {}
                _ if waits_for_window(view, job, now)? => {}
                JobState::Queued => waiting.push((priority, job.id)),
                // An offered job already occupies a slot.
                _ => running.push(priority),
            }
        }
        held.extend(waiting.iter().map(|(_, id)| *id));
        for id in admit(waiting, &running, AGENT_JOBS_MAX) {
            held.remove(&id);
        }
    }
    Ok(held)
}
