//! Starts a backup when a followed source's stream cannot be replayed on any of its snapshots.

use crate::{
    catalog::{
        Command, Queries as _, keys,
        model::{JobWork, Source},
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    health::Health,
    jobs::Hub,
};
use holdfast_core::{ErrorKind, JobId, SourceRef, UnixMillis};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// How often the duty checks the followed sources.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a source's first base backup. It doubles after each further one, up to the maximum.
const PAUSE_MS: u64 = 10_000;
const PAUSE_MAX_MS: u64 = 3600 * 1000;

/// Starts the backups that streams need.
pub struct BaseBackups {
    health: Health,
    hub: Option<Arc<Hub>>,
    /// The last backup of each source that this duty has started.
    started: HashMap<SourceRef, Started>,
}

#[derive(Clone, Copy)]
struct Started {
    at: UnixMillis,
    /// The pause before another backup may start.
    pause_ms: u64,
    /// When the stream began, if the pause applies to that stream only.
    stream: Option<UnixMillis>,
}

impl BaseBackups {
    /// Creates the duty. `health` reports the state of the stream followers.
    #[must_use]
    pub fn new(health: Health) -> Self {
        Self {
            health,
            hub: None,
            started: HashMap::new(),
        }
    }

    /// Lets the dispatcher recognise this duty's backups, which must not delay the application.
    pub(crate) fn with_hub(self, hub: Arc<Hub>) -> Self {
        Self {
            hub: Some(hub),
            ..self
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
            .retain(|_, last| now.abs_diff(last.at) < 2 * PAUSE_MAX_MS);
        let sources: Vec<Source> = view.all(&[keys::SOURCE])?;
        let mut started_sources = Vec::new();
        for source in sources {
            let name = &source.source;
            if source.active_job.is_some() || source.open_session.is_some() {
                continue;
            }
            let Some((agent, stream)) = self.health.agent_for_base(&view, &source)? else {
                continue;
            };
            let last = self
                .started
                .get(name)
                .copied()
                .filter(|last| last.stream == stream);
            if last.is_some_and(|last| now.abs_diff(last.at) < last.pause_ms) {
                continue;
            }
            let job = JobId::generate();
            if let Some(hub) = &self.hub {
                hub.note_unplanned_base(name, job);
            }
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
                    let pause_ms = last.map_or(PAUSE_MS, |last| PAUSE_MAX_MS.min(2 * last.pause_ms));
                    self.started.insert(
                        name.clone(),
                        Started {
                            at: now,
                            pause_ms,
                            stream,
                        },
                    );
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
