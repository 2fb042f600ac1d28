//! Starts a backup when a followed source's stream cannot be replayed on any of its snapshots.

use crate::{
    catalog::{
        Command, Queries as _, keys,
        model::{JobWork, Source},
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    health::Health,
};
use holdfast_core::{ErrorKind, JobId, SourceRef, UnixMillis};
use std::{collections::HashMap, time::Duration};

/// How often the duty checks the followed sources.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a source's first base backup. It doubles after each further one, up to the maximum.
const PAUSE_MS: u64 = 10_000;
const PAUSE_MAX_MS: u64 = 3600 * 1000;

/// Starts the backups that streams need.
pub struct BaseBackups {
    health: Health,
    /// When this duty last started a backup of each source, and the pause in milliseconds before it may start another.
    started: HashMap<SourceRef, (UnixMillis, u64)>,
}

impl BaseBackups {
    /// Creates the duty. `health` reports the state of the stream followers.
    #[must_use]
    pub fn new(health: Health) -> Self {
        Self {
            health,
            started: HashMap::new(),
        }
    }
}

#[async_trait::async_trait]
impl Duty for BaseBackups {
    fn name(&self) -> &'static str {
        "base backups"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        self.started
            .retain(|_, (at, _)| now.abs_diff(*at) < 2 * PAUSE_MAX_MS);
        let sources: Vec<Source> = view.all(&[keys::SOURCE])?;
        let mut started_sources = Vec::new();
        for source in sources {
            let name = &source.source;
            let last = self.started.get(name).copied();
            let is_paused = last.is_some_and(|(at, pause)| now.abs_diff(at) < pause);
            if is_paused || source.active_job.is_some() || source.open_session.is_some() {
                continue;
            }
            let Some(agent) = self.health.agent_for_base(&view, &source)? else {
                continue;
            };
            let job = JobId::generate();
            let command = match view.source_plan(name)? {
                // The source has a policy. Start the backup as a run of that policy, so that its snapshot expires.
                // Repeating the last planned time leaves the schedule unchanged.
                Some(plan) => Command::RunPlanned {
                    job,
                    source: name.clone(),
                    agent,
                    planned: plan.planned,
                },
                None => Command::CreateJob {
                    job,
                    work: JobWork::Backup,
                    source: name.clone(),
                    agent,
                },
            };
            match leader.propose(command).await {
                Ok(_) => {
                    let pause = last.map_or(PAUSE_MS, |(_, pause)| PAUSE_MAX_MS.min(2 * pause));
                    self.started.insert(name.clone(), (now, pause));
                    tracing::info!(source = %name, "starting a backup, because the stream has no base");
                    started_sources.push(name.to_string());
                }
                Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                    tracing::debug!(source = %name, %refusal, "a base backup is waiting");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Next::did_each(
            POLL_INTERVAL,
            "started the backup of",
            &started_sources,
        ))
    }
}
