//! Starts a backup when a followed source's stream cannot be replayed on any of its snapshots, or when a source has lost
//! stored data. That backup also repairs older snapshots if the host still has their data.

use super::schedules::{CONCURRENT_BACKUPS_MAX, running_backups};
use crate::{
    catalog::{
        CatalogView, Command, Queries as _, keys,
        kv::Read as _,
        model::{JobWork, Source},
        registration::RegistrationQueries as _,
    },
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    health::Health,
    jobs::Hub,
    policies::Policies,
    scheduling::{awaits_backup_of_rebuilt_host, backup_agent},
};
use holdfast_core::{ErrorKind, JobId, Name, SourceRef, UnixMillis};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// How often the duty checks the followed sources.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a source's first base backup. It doubles after each further one, up to the maximum.
const PAUSE_MS: u64 = 10_000;
const PAUSE_MAX_MS: u64 = 3600 * 1000;
/// How long a loss must have been recorded, so that the losses of one incident cause one backup.
const LOSS_DELAY_MS: u64 = 30_000;
/// A loss starts a backup only while fewer backups than this are running, which leaves slots for the scheduled ones.
const LOSS_SLOTS: usize = CONCURRENT_BACKUPS_MAX / 2;

/// Starts the backups that streams and losses need.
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

    /// The agent that should back up a source now, because a loss was recorded after its last backup started.
    fn agent_after_loss(&self, view: &CatalogView, source: &Source, now: UnixMillis) -> Result<Option<Name>> {
        let losses = view.damaged_roots(&source.source)?;
        let Some(noted_at) = losses.iter().map(|damage| damage.noted_at).max() else {
            return Ok(None);
        };
        let latest = source.latest.map(|id| view.snapshot(id)).transpose()?.flatten();
        let is_due = latest.is_none_or(|latest| latest.started_at <= noted_at)
            && now >= noted_at + LOSS_DELAY_MS
            && !source.is_journal_only()
            && !source.is_deleted()
            && !view.registration(&source.source)?.is_withdrawn
            && !awaits_backup_of_rebuilt_host(view, source)?
            && !view.is_gc_exclusive()?;
        let fleet = &*self.health.fleet;
        if !is_due || running_backups(view, fleet, &Policies::read(view)?, now)?.len() >= LOSS_SLOTS {
            return Ok(None);
        }
        Ok(backup_agent(source, fleet).ok())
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
        let has_losses = !view.page(&[keys::ROOT_DAMAGE], None, 1)?.is_empty();
        let mut started_sources = Vec::new();
        for source in sources {
            let name = &source.source;
            if source.active_job.is_some() || source.open_session.is_some() {
                continue;
            }
            let mut reason = "the stream has no base";
            let mut needed = self.health.agent_for_base(&view, &source)?;
            if needed.is_none() && has_losses {
                reason = "stored data was lost";
                needed = self
                    .agent_after_loss(&view, &source, now)?
                    .map(|agent| (agent, None));
            }
            let Some((agent, stream)) = needed else {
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
                    label: None,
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
                    tracing::info!(source = %name, "starting a backup, because {reason}");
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
