//! What is wrong, asked by `status`, by messages to people and by metrics alike: one list, so that none of them says something else.

mod anomalies;
mod cluster;
mod coverage;
mod drills;
mod follower;
mod groups;
mod hooks;
mod keys;
mod members;
pub(crate) mod proof;
pub(crate) mod protection;
mod recoverable;
mod recovery;
mod reload;
mod replicas;
mod roots;
mod sources;
mod span_cache;
mod standbys;
mod streams;
mod unlisted;

pub(crate) use cluster::{CLOCK_OFFSET_MAX_MS, MESSAGES};
pub(crate) use members::full_in as members_full_in;
pub use protection::Protection;
pub use span_cache::SpanCache;

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{Job, JobState},
    },
    cluster::{LocalMember, mirror::tail_spans::TailSpans},
    duty::Board,
    error::Result,
    fleet::Fleet,
    policies::Policies,
    raft::Catalog,
    recovery::{drills::standings, readiness::Surroundings},
    scope::Scope,
    startup::certificate::Certificates,
    storage::{maintenance::Maintenance, replicas::Sites},
};
use holdfast_core::{SourceRef, UnixMillis, limits};
use holdfast_notify::Severity;
use holdfast_proto::v1;
use std::{collections::BTreeMap, fmt, sync::Arc};

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Something that is wrong, or will be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Concern {
    /// Names it from one look to the next: it is told once.
    pub key: String,
    /// What has it: a source, a store, a host. Empty where the text says it.
    pub subject: String,
    /// What is wrong.
    pub text: String,
    /// What helps; empty where the text says it.
    pub remedy: String,
    /// Since when; 0 = not known.
    pub since: UnixMillis,
    /// Whose policy says who is told; none: everybody is.
    pub source: Option<SourceRef>,
    /// Something that is promised does not hold: data is not protected, or not whole. Others are to be known in time.
    pub is_broken: bool,
    /// Nothing to write to somebody for: who looks sees it.
    pub is_quiet: bool,
}

impl Concern {
    fn new(key: impl Into<String>, subject: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            subject: subject.into(),
            text: holdfast_core::escape(&one_line(&text.into())),
            remedy: String::new(),
            since: 0,
            source: None,
            is_broken: false,
            is_quiet: false,
        }
    }

    /// How urgent it is.
    #[must_use]
    pub fn severity(&self) -> Severity {
        match (self.is_broken, self.is_quiet) {
            (true, _) => Severity::Critical,
            (false, false) => Severity::Warning,
            (false, true) => Severity::Info,
        }
    }

    fn broken(mut self) -> Self {
        self.is_broken = true;
        self
    }

    fn helps(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }
}

/// Joins the lines of an error message, such as the output of a program.
fn one_line(text: &str) -> String {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Concern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.subject.is_empty() {
            write!(f, "{}: ", self.subject)?;
        }
        f.write_str(&self.text)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}

/// How many there are of what.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Hosts that have joined.
    pub agents: u64,
    /// Sources.
    pub sources: u64,
    /// Sources without any snapshot.
    pub unprotected: u64,
    /// Sources with a restorable snapshot that are not overdue.
    pub in_time: u64,
    /// Sources that have none although it is time.
    pub late: u64,
    /// Sources for which nobody plans.
    pub unplanned: u64,
    /// Visible snapshots.
    pub snapshots: u64,
    /// Jobs that failed within a day.
    pub failed_last_day: u64,
    /// The source whose newest snapshot is the oldest, and when that was finished.
    pub oldest: Option<(SourceRef, UnixMillis)>,
    /// When a snapshot was last restored as a test; 0 = never.
    pub tested_at: UnixMillis,
    /// When all stored data had been read again; 0 = never yet.
    pub scrubbed_at: UnixMillis,
}

/// The verdict on one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceHealth {
    /// Whether it is protected.
    pub state: Protection,
    /// Why not.
    pub reason: String,
    /// False while no agent reports on its journal, so that problems there are invisible.
    pub is_observed: bool,
    /// When its newest restorable snapshot finished.
    pub restorable_at: Option<UnixMillis>,
}

/// One look at everything.
#[derive(Debug, Default, Clone)]
pub struct Report {
    /// The verdict on each source.
    pub sources: BTreeMap<SourceRef, SourceHealth>,
    /// The evidence from test restores and copies, for each source that has backups and is not retired.
    pub(crate) proofs: BTreeMap<SourceRef, proof::Proof>,
    /// The stores.
    pub stores: Vec<v1::StoreStatus>,
    /// The stores that hold copies.
    pub copies: Vec<v1::CopyStatus>,
    /// How far 3-2-1-1-0 is met.
    pub rule: Vec<v1::RulePart>,
    /// Objects that were healed since the start.
    pub healed: u64,
    /// The PostgreSQL standbys of connected agents.
    pub standbys: Vec<v1::StandbyStatus>,
    /// Numbers.
    pub counts: Counts,
    /// What is wrong; what breaks a promise first.
    pub concerns: Vec<Concern>,
    /// How far each source with a journal could be recovered.
    pub recoverable: Vec<v1::Recoverable>,
    /// The followed sources.
    pub streams: Vec<v1::SourceStream>,
}

impl Report {
    /// The number of sources in a state.
    #[must_use]
    pub fn count(&self, state: Protection) -> u64 {
        self.sources
            .values()
            .filter(|source| source.state == state)
            .count() as u64
    }

    /// Removes everything that describes other vaults or the whole cluster.
    fn limit_to(&mut self, scope: &Scope) -> Result<()> {
        let redact = scope.redactor()?;
        let mut is_cluster_broken = false;
        for mut concern in std::mem::take(&mut self.concerns) {
            match &concern.source {
                Some(source) if scope.has_source(source)? => {
                    concern.text = redact(&concern.text);
                    self.concerns.push(concern);
                }
                Some(_) => {}
                None => is_cluster_broken |= concern.is_broken,
            }
        }
        // Otherwise a limited user would see a healthy cluster while a store is failing.
        if is_cluster_broken {
            let concern = Concern::new(
                "cluster",
                "",
                "the cluster has a problem that may affect your backups",
            );
            self.concerns
                .push(concern.broken().helps("contact an administrator"));
        }
        for source in self.sources.values_mut() {
            source.reason = redact(&source.reason);
        }
        self.stores.clear();
        self.copies.clear();
        self.rule.clear();
        Ok(())
    }
}

/// Everything that can be asked how it is.
#[derive(Clone)]
pub struct Health {
    /// What should be.
    pub catalog: Catalog,
    /// The agents.
    pub fleet: Arc<dyn Fleet>,
    /// The stores.
    pub maintenance: Arc<dyn Maintenance>,
    /// The copies.
    pub sites: Arc<Sites>,
    /// The controller's own.
    pub certificates: Arc<Certificates>,
    /// The duties.
    pub board: Board,
    /// The controllers.
    pub member: Arc<LocalMember>,
    /// The spans of journals, as far as they have been read.
    pub spans: SpanCache,
}

impl Health {
    /// Looks at everything.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub async fn look(&self) -> Result<Report> {
        self.look_at(&Scope::all(&self.catalog.view())).await
    }

    /// The part of the report that a client may see.
    pub(crate) async fn look_at(&self, scope: &Scope) -> Result<Report> {
        let view = self.catalog.read().await?;
        let now = self.catalog.now();
        let mut report = Report {
            stores: self.maintenance.stores().await,
            ..Report::default()
        };
        let policies = Policies::read(&view)?;
        for (name, why) in policies.broken() {
            let text =
                format!("policy {name} is invalid, so its sources are not backed up automatically: {why}");
            let concern = Concern::new(format!("policy {name}"), "", text).broken();
            report.concerns.push(concern.helps("apply the policy again"));
        }
        self.waiting(&view, now, &mut report.concerns)?;
        self.cluster(&view, now, &mut report)?;
        let storage = self.copies(&view, now, &mut report).await?;
        self.sources(&view, scope, &policies, &storage, now, &mut report)?;
        self.proofs(&view, &policies, &storage, now, &mut report)?;
        if !scope.is_limited() {
            report.concerns.extend(groups::concerns(&view, &policies, now)?);
        }
        report
            .concerns
            .extend(members::concerns(&view, &self.member, now)?);
        report.concerns.extend(anomalies::disabled(&view)?);
        report.concerns.extend(hooks::unused(&view, &*self.fleet)?);
        self.leftovers(&view, scope, &mut report.concerns)?;
        standbys::add(&view, &*self.fleet, scope, &mut report)?;
        report.concerns.extend(recovery::concerns(&Surroundings {
            view: &view,
            tails: TailSpans::of(&self.member),
            fleet: &*self.fleet,
            channels: &self.member.config().notify,
            now,
        })?);
        report
            .concerns
            .extend(drills::concerns(&standings(&view, now)?, now));
        count_agents(&view, scope, &mut report.counts)?;
        keys::concerns(
            &view,
            &self.maintenance.stored_epochs(),
            now,
            &mut report.concerns,
        )?;
        report.counts.scrubbed_at = view.scrub()?.finished_at;
        report.counts.failed_last_day = failed_jobs(&view, scope, now)?;
        if scope.is_limited() {
            report.limit_to(scope)?;
        }
        for source in report.sources.values_mut() {
            source.reason = one_line(&source.reason);
        }
        report
            .concerns
            .sort_by_key(|concern| (!concern.is_broken, concern.source.is_none()));
        Ok(report)
    }
}

fn count_agents(view: &CatalogView, scope: &Scope, counts: &mut Counts) -> Result<()> {
    let mut after = None;
    loop {
        let page = view.agents(after.as_deref(), limits::LIST_PAGE)?;
        counts.agents += page
            .items
            .iter()
            .filter(|agent| scope.has_vault(agent.vault))
            .count() as u64;
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Jobs of the last day that failed.
fn failed_jobs(view: &CatalogView, scope: &Scope, now: UnixMillis) -> Result<u64> {
    let mut count = 0;
    for_jobs_of_last_day(view, now, |job| {
        if matches!(job.state, JobState::Failed | JobState::Interrupted) {
            count += u64::from(scope.has_source(&job.source)?);
        }
        Ok(())
    })?;
    Ok(count)
}

/// Visits the jobs that were created within the last day, the newest first.
fn for_jobs_of_last_day(
    view: &CatalogView,
    now: UnixMillis,
    mut visit: impl FnMut(Job) -> Result<()>,
) -> Result<()> {
    let mut after = None;
    loop {
        let page = view.jobs(after.as_deref(), limits::LIST_PAGE)?;
        for job in page.items {
            if job.created_at + DAY_MS <= now {
                return Ok(());
            }
            visit(job)?;
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_several_lines_is_shown_as_one() {
        let concern = Concern::new("key", "", "pg_dump failed:\r\n  no such role\n\n");
        assert_eq!(concern.text, "pg_dump failed: no such role");
    }
}
