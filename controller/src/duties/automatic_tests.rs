//! Starts the test restores that agents ask for in `agent.toml`: after a source's first backup, and then weekly.
//!
//! The job history limits the attempts to one a day, so a new leader needs no state of its own.

use super::test_restores::recovery_spec;
use crate::{
    catalog::{
        CatalogView, Command, Queries as _, keys,
        model::{Job, JobState, JobWork, Source, TestRestoreSpec},
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    fleet::Fleet,
    health::{
        proof::{is_test_due, recent_tests},
        testers::{Obstacle, Testers},
    },
    policies::Policies,
    selection::snapshot_to_test,
};
use holdfast_core::{Clock as _, JobId, Name, SourceRef, SystemClock, UnixMillis};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a test waits after it has become due. This gives the backup's WAL and copies time to arrive, and a new host
/// time to run its other first backups.
const START_DELAY: Duration = Duration::from_secs(180);
/// Maximum number of automatic tests that run concurrently in the cluster.
const CONCURRENT_MAX: usize = 4;

/// Starts automatic test restores.
pub struct AutomaticTests {
    fleet: Arc<dyn Fleet>,
    /// When each source became due for a test, by the boot clock.
    due_since: BTreeMap<SourceRef, Duration>,
}

impl AutomaticTests {
    /// Creates the duty. `fleet` provides the connected agents.
    pub fn new(fleet: Arc<dyn Fleet>) -> Self {
        Self {
            fleet,
            due_since: BTreeMap::new(),
        }
    }

    /// Returns the sources whose start delay has elapsed and whose backup window is open, with the agents that test
    /// them. The least recently tested come first.
    fn ready_sources(&mut self, view: &CatalogView, now: UnixMillis) -> Result<Vec<(Source, Name)>> {
        let (policies, boot) = (Policies::read(view)?, SystemClock.boot());
        let (mut ready, mut due_since) = (Vec::new(), BTreeMap::new());
        let sources: Vec<Source> = view.all(&[keys::SOURCE])?;
        for source in sources.into_iter().filter(|source| is_test_due(source, now)) {
            let policy = view
                .source_plan(&source.source)?
                .and_then(|plan| policies.get(&plan.policy));
            let agent = match Testers::of(view, &source, policy, &*self.fleet)?.automatic() {
                Ok(agent) => Some(agent.clone()),
                Err(Obstacle::Pressure) => None,
                Err(_) => continue,
            };
            let since = self.due_since.get(&source.source).copied().unwrap_or(boot);
            due_since.insert(source.source.clone(), since);
            let is_in_window = policy.is_none_or(|policy| policy.timetable.opens(now) <= now);
            if is_in_window
                && boot.saturating_sub(since) >= START_DELAY
                && let Some(agent) = agent
            {
                ready.push((source, agent));
            }
        }
        self.due_since = due_since;
        ready.sort_by_key(|(source, _)| source.last_test.as_ref().map(|test| test.at));
        Ok(ready)
    }
}

/// Whether `job` keeps `agent` busy. A queued backup may wait hours for its window, so it does not count.
fn occupies(job: &Job, agent: &Name) -> bool {
    job.agent == *agent && (job.state != JobState::Queued || job.work != JobWork::Backup)
}

#[async_trait::async_trait]
impl Duty for AutomaticTests {
    fn name(&self) -> &'static str {
        "automatic test restores"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        let (mut ready, active) = (self.ready_sources(&view, now)?, view.active_jobs(None)?);
        ready.retain(|(_, agent)| !active.iter().any(|job| occupies(job, agent)));
        let running = active
            .iter()
            .filter(|job| job.is_automatic_test() && self.fleet.is_connected(&job.agent))
            .count();
        if ready.is_empty() || running >= CONCURRENT_MAX {
            return Ok(Next::idle(POLL_INTERVAL));
        }
        let recent = recent_tests(&view, now)?;
        let mut started = BTreeMap::new();
        for (source, agent) in ready {
            if started.contains_key(&agent) || running + started.len() >= CONCURRENT_MAX {
                continue;
            }
            // Whatever the outcome, this source must wait for another delay before it is considered again.
            self.due_since.remove(&source.source);
            // At most one attempt per day.
            if recent.contains_key(&source.source) {
                continue;
            }
            let Some(snapshot) = snapshot_to_test(&view, &source)? else {
                continue;
            };
            let command = Command::CreateJob {
                job: JobId::generate(),
                work: JobWork::TestRestore(TestRestoreSpec {
                    snapshot: snapshot.id,
                    recovery: recovery_spec(&source),
                }),
                source: source.source.clone(),
                agent: agent.clone(),
                label: None,
            };
            match leader.propose(command).await {
                Ok(_) => drop(started.insert(agent, source.source.to_string())),
                Err(error @ Error::Refused(_)) => {
                    tracing::warn!(source = %source.source, %error, "cannot start an automatic test restore");
                }
                Err(error) => return Err(error),
            }
        }
        let started: Vec<String> = started.into_values().collect();
        Ok(Next::did_each(
            POLL_INTERVAL,
            "started test restores of",
            &started,
        ))
    }
}
