//! Follows the primary among the hosts of a source's `connection`, and keeps the source's slot off the other servers.
//!
//! A backup or a run of a stream chooses its host once, and makes all its connections to it. A single host is used in
//! any role.

mod physical;
mod records;

pub use physical::PhysicalHost;
pub use records::Records;

use super::{Finding, slot_name};
use async_trait::async_trait;
use futures::future::join_all;
use holdfast_core::{ErrorKind, Fault, HasKind as _, Result, SourceRef, fault};
use holdfast_dump::{
    DumpError,
    hosts::{Answer, HostState, choose},
};
use holdfast_engine::follow::FollowerReport;
use parking_lot::Mutex;
use std::{path::Path, time::Duration};

/// How often the hosts of a list are queried while a stream runs.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// One host, as a backup method reaches it.
#[async_trait]
pub trait Host: Send + Sync {
    /// The configured host and port.
    fn name(&self) -> String;
    /// Queries the state within a bounded time.
    async fn state(&self, slot: &str) -> Result<HostState>;
    /// Drops the source's slot if it exists.
    async fn drop_slot(&self, source: &SourceRef) -> Result<()>;
    /// What would impair the source if this standby were promoted.
    async fn check_standby(&self, source: &SourceRef) -> Result<Vec<Finding>>;
}

/// The hosts of one source.
pub struct Hosts<H> {
    all: Vec<H>,
    source: SourceRef,
    records: Records,
    /// The cluster's primaries other than the chosen one.
    rivals: Mutex<Vec<String>>,
}

impl<H: Host> Hosts<H> {
    /// `state_dir` is the agent's state directory. Without it, nothing is remembered.
    pub fn new(all: Vec<H>, source: &SourceRef, state_dir: Option<&Path>) -> Self {
        Self {
            all,
            source: source.clone(),
            records: Records::new(state_dir, source),
            rivals: Mutex::default(),
        }
    }

    /// Returns the host to use.
    pub async fn primary(&self) -> Result<&H> {
        match &self.all[..] {
            [only] => Ok(only),
            _ => Ok(self.choose(&self.survey().await)?.0),
        }
    }

    /// As [`Self::primary`], and drops the slot on the standbys and superseded primaries. Only the follower may call
    /// this, because no slot must be created meanwhile on another host than the one that was last returned.
    pub async fn follow(&self) -> Result<&H> {
        if let [only] = &self.all[..] {
            return Ok(only);
        }
        let answers = self.survey().await;
        let chosen = self.choose(&answers);
        let primary = chosen.as_ref().ok().map(|(_, state)| state);
        for (host, answer) in self.all.iter().zip(&answers) {
            let Ok(state) = &answer.state else { continue };
            let supersedes = |primary: &HostState| {
                primary.system_id == state.system_id && primary.timeline > state.timeline
            };
            if state.timeline.is_some() && !primary.is_some_and(supersedes) {
                continue;
            }
            if state.has_slot
                && let Err(error) = host.drop_slot(&self.source).await
            {
                tracing::warn!(%error, host = answer.host, "cannot drop the replication slot of a former primary");
            } else {
                self.records.slot_is_gone(&answer.host, state);
            }
        }
        Ok(chosen?.0)
    }

    /// Repeats [`Self::follow`] until it chooses another host than `current`, whose connections may only hang.
    pub async fn watch(&self, current: &H) -> Fault {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(primary) = self.follow().await
                && !std::ptr::eq(primary, current)
            {
                return fault::unavailable(format!("the primary is now {}", primary.name()));
            }
        }
    }

    /// Records that a primary is about to get the slot, or that a standby no longer has one.
    pub async fn track_slot(&self, host: &H) {
        match host.state(&slot_name(&self.source)).await {
            Ok(state) if state.timeline.is_some() => self.records.slot_moves_to(&host.name(), state),
            Ok(state) if !state.has_slot => self.records.slot_is_gone(&host.name(), &state),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot identify the server that has the replication slot"),
        }
    }

    /// Records that the primary's slot cannot be left behind, because it is temporary or has been dropped.
    pub fn forget_slot(&self) {
        self.records.forget_holder();
    }

    /// Drops the slot on every host that responds, and fails if another may still have it.
    pub async fn drop_slots(&self) -> Result<()> {
        let results = join_all(self.all.iter().map(|host| host.drop_slot(&self.source))).await;
        for (host, result) in self.all.iter().zip(results) {
            result.map_err(|error| Fault::new(error.kind, format!("{}: {error}", host.name())))?;
        }
        self.forget_slot();
        Ok(())
    }

    /// Describes the other primaries that made the last choice uncertain.
    pub fn rivals(&self) -> Vec<String> {
        self.rivals.lock().clone()
    }

    /// Adds the rivals and the abandoned slots to a follower's report.
    pub fn report(&self, report: &mut FollowerReport) {
        report.problems.extend(self.rivals());
        report.warnings.extend(
            self.records
                .abandoned_slots()
                .as_ref()
                .map(super::stream::format_finding),
        );
    }

    /// Returns the host to use, and the findings about all others.
    pub async fn check(&self) -> Result<(&H, Vec<Finding>)> {
        let mut found = Vec::from_iter(self.records.abandoned_slots());
        if let [only] = &self.all[..] {
            return Ok((only, found));
        }
        let answers = self.survey().await;
        let (chosen, primary) = self.choose(&answers)?;
        for (host, answer) in self.all.iter().zip(&answers) {
            let result = match &answer.state {
                Ok(state) if state.is_same_primary(&primary) => continue,
                Ok(state) if state.timeline.is_none() && state.system_id == primary.system_id => host
                    .check_standby(&self.source)
                    .await
                    .map_err(|error| error.to_string()),
                Ok(state) => Err(state.describe(Some(&primary))),
                Err(error) => Err(error.to_string()),
            };
            let fix = "make it a reachable standby of the primary, or remove it from the list of hosts";
            for mut finding in result.unwrap_or_else(|why| vec![Finding::problem("server", why, fix)]) {
                finding.what = format!("{} at {}", finding.what, answer.host);
                found.push(finding);
            }
        }
        Ok((chosen, found))
    }

    async fn survey(&self) -> Vec<Answer> {
        let slot = slot_name(&self.source);
        let states = join_all(self.all.iter().map(|host| host.state(&slot))).await;
        Vec::from_iter(self.all.iter().zip(states).map(|(host, state)| Answer {
            host: host.name(),
            state: state.map_err(|error| DumpError::new(error.kind, error.to_string())),
        }))
    }

    /// Replaces the answers of test copies by errors, so that none takes over while the primary restarts. A server is no
    /// longer a copy once all others are standbys.
    fn without_copies(&self, answers: &[Answer]) -> Vec<Answer> {
        let is_standby = |answer: &&Answer| answer.state.as_ref().is_ok_and(|state| state.timeline.is_none());
        let is_settled = answers.iter().filter(is_standby).count() + 1 == answers.len();
        Vec::from_iter(answers.iter().map(|answer| {
            let host = answer.host.clone();
            if is_standby(&answer) || (is_settled && answer.state.is_ok()) {
                self.records.set_copy(&host, None);
            }
            let state = match &answer.state {
                Ok(state) => (self.records.copy_refusal(&host, state)).map_or_else(
                    || Ok(state.clone()),
                    |text| Err(DumpError::new(ErrorKind::Unavailable, text)),
                ),
                Err(error) => Err(DumpError::new(error.kind(), error.to_string())),
            };
            Answer { host, state }
        }))
    }

    fn choose(&self, answers: &[Answer]) -> Result<(&H, HostState)> {
        let eligible = self.without_copies(answers);
        let (index, primary) = choose(&eligible, self.records.primary().as_ref())?;
        self.records.set_primary(primary);
        let is_rival = |state: &HostState| {
            state.is_primary() && state.system_id == primary.system_id && !state.is_same_primary(primary)
        };
        let rivals = answers
            .iter()
            .filter(|answer| answer.state.as_ref().is_ok_and(is_rival));
        // In a failover, the former primary may still answer once.
        if !self.rivals().is_empty() {
            for rival in rivals.clone() {
                let timeline = rival.state.as_ref().ok().and_then(|state| state.timeline);
                if timeline >= primary.timeline {
                    self.records.set_copy(&rival.host, timeline);
                }
            }
        }
        *self.rivals.lock() = Vec::from_iter(rivals.map(|rival| {
            format!(
                "the cluster has two primaries: {} is backed up, but {} is not; stop the wrong one",
                answers[index].host, rival.host
            )
        }));
        Ok((&self.all[index], primary.clone()))
    }
}
