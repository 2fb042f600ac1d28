//! Starts a backup of a PostgreSQL source when the WAL since its newest good snapshot reaches `max_replay`, or
//! a higher limit while the server is busy.

use super::schedules::{CONCURRENT_BACKUPS_MAX, running_backups};
use crate::{
    catalog::{Command, Queries as _, paged},
    duty::{Duty, LeaderTerm, Next},
    error::{Error, Result},
    fleet::Fleet,
    policies::Policies,
    replay,
    scheduling::backup_agent,
};
use holdfast_core::{ErrorKind, JobId};
use holdfast_policy::admit;
use std::{sync::Arc, time::Duration};

/// Each check reads the records of all segments since the last backup.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Extra backups start only while fewer backups than this are running, which leaves slots for the scheduled ones.
const SLOTS: usize = CONCURRENT_BACKUPS_MAX / 2;

/// Starts extra backups.
pub struct ExtraBackups {
    fleet: Arc<dyn Fleet>,
}

impl ExtraBackups {
    /// Creates the duty. `fleet` provides the connected agents.
    pub fn new(fleet: Arc<dyn Fleet>) -> Self {
        Self { fleet }
    }
}

#[async_trait::async_trait]
impl Duty for ExtraBackups {
    fn name(&self) -> &'static str {
        "extra backups"
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.now());
        let (policies, mut due) = (Policies::read(&view)?, Vec::new());
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = source?;
            let is_idle = source.active_job.is_none() && source.open_session.is_none();
            let Some(limit) = source.max_replay().filter(|_| is_idle) else {
                continue;
            };
            let (Ok(agent), Some(base)) =
                (backup_agent(&source, &*self.fleet), replay::base(&view, &source)?)
            else {
                continue;
            };
            if !replay::pace(&view, &policies, &source, &base, now)?.is_some_and(|pace| pace.may_start) {
                continue;
            }
            let wal = replay::wal_since(&view, &base, limit)?;
            if wal.bytes() >= replay::current_limit(&source, limit, &wal, &*self.fleet, now) {
                let priority = policies.priority(&view, &source.source)?;
                due.push((priority, (base.started_at, source.source, agent)));
            }
        }
        if due.is_empty() || view.is_gc_exclusive()? {
            return Ok(Next::idle(POLL_INTERVAL));
        }
        // Within a priority, the source with the oldest snapshot is first.
        due.sort_by_key(|(_, (started_at, ..))| *started_at);
        let running = running_backups(&view, &*self.fleet, &policies, now)?;
        let mut started = Vec::new();
        for (_, source, agent) in admit(due, &running, SLOTS) {
            let (job, name) = (JobId::generate(), source.to_string());
            match leader
                .propose(Command::RunExtraBackup { job, source, agent })
                .await
            {
                Ok(_) => {
                    tracing::info!(
                        source = name,
                        "starting a backup, because the WAL has reached max_replay"
                    );
                    started.push(name);
                }
                Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                    tracing::debug!(source = name, %refusal, "an extra backup is waiting");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Next::did_each(POLL_INTERVAL, "started the backup of", &started))
    }
}
