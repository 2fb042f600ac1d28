//! Detects problems in the cluster. `status`, alerts and metrics all use this one report, so that they always agree.

mod anomalies;
mod channels;
mod cluster;
mod coverage;
mod drills;
mod follower;
mod gaps;
mod groups;
mod hooks;
mod instant;
mod keys;
mod lone_standby;
mod maintenance;
mod members;
mod merges;
mod omissions;
mod outdated;
pub(crate) mod proof;
pub(crate) mod protection;
mod recoverable;
mod recovery;
mod recovery_time;
mod reload;
mod replicas;
mod roots;
mod slow_backups;
mod source_members;
mod sources;
mod span_cache;
mod standbys;
mod streams;
pub(crate) mod testers;
mod unlisted;
mod withdrawn;

pub(crate) use cluster::{ALERT_DUTY_NAME, CLOCK_OFFSET_MAX_MS};
pub(crate) use members::full_in as members_full_in;
pub use protection::Protection;
pub use span_cache::SpanCache;

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{Job, JobState},
        paged,
    },
    cluster::{LocalMember, mirror::tail_spans::TailSpans},
    duty::{Board, TaskDeadline},
    error::Result,
    fleet::Fleet,
    policies::Policies,
    problems::{
        self,
        kinds::{self, Kind},
    },
    raft::Catalog,
    recovery::{drills::drill_statuses, readiness::PlanCheckContext},
    scope::Scope,
    startup::certificate::Certificates,
    storage::{maintenance::Maintenance, replicas::StoreSet},
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_notify::{Explanation, Severity};
use holdfast_proto::v1;
use std::{collections::BTreeMap, fmt, sync::Arc};

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A current or impending problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Concern {
    /// Identifies the problem across health checks, so that it is alerted only once.
    pub key: String,
    /// The affected source, store or host. Empty if `text` names it.
    pub subject: String,
    /// A description of the problem.
    pub text: String,
    /// How to fix it. Empty if `text` includes the remedy.
    pub remedy: String,
    /// When it began; 0 if unknown.
    pub since: UnixMillis,
    /// The source whose policy selects the notification channels; `None` for all channels.
    pub source: Option<SourceRef>,
    /// Whether the problem is critical: data is unprotected or damaged. Other concerns are advance warnings.
    pub is_broken: bool,
    /// Whether the problem is only informational: it is shown, but by default not alerted.
    pub is_quiet: bool,
    kind: Kind,
    /// A shorter or plainer cause than the one that can be derived from `text`.
    cause: Option<String>,
}

impl Concern {
    /// Identifies the kind of problem.
    pub fn code(&self) -> &'static str {
        self.kind.code
    }

    fn new(kind: Kind, key: impl Into<String>, subject: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            subject: subject.into(),
            text: holdfast_core::escape(&one_line(&text.into())),
            remedy: String::new(),
            since: 0,
            source: None,
            is_broken: false,
            is_quiet: false,
            kind,
            cause: None,
        }
    }

    /// The title, the cause and the next step. The detail does not name the subject.
    pub(crate) fn explanation(&self) -> Explanation {
        problems::explain(&self.kind, &self.text, &self.remedy, self.cause.as_deref())
    }

    /// The severity that follows from `is_broken` and `is_quiet`.
    pub fn severity(&self) -> Severity {
        match (self.is_broken, self.is_quiet) {
            (true, _) => Severity::Critical,
            (false, false) => Severity::Warning,
            (false, true) => Severity::Info,
        }
    }

    /// Marks the concern as critical.
    fn broken(mut self) -> Self {
        self.is_broken = true;
        self
    }

    fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }

    fn with_cause(mut self, cause: &str) -> Self {
        self.cause = Some(holdfast_core::escape(&one_line(cause))).filter(|cause| !cause.is_empty());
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

/// Summary figures of the cluster.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Counts {
    /// Agents that have joined.
    pub agents: u64,
    /// All sources.
    pub sources: u64,
    /// Sources without any snapshot.
    pub unprotected: u64,
    /// Sources with a restorable snapshot that are not overdue.
    pub in_time: u64,
    /// Sources whose backup is overdue.
    pub late: u64,
    /// Sources without a schedule.
    pub unplanned: u64,
    /// Visible snapshots.
    pub snapshots: u64,
    /// Jobs of the last day that failed, without dry runs.
    pub failed_last_day: u64,
    /// The source whose newest snapshot is the oldest, and when that snapshot finished.
    pub oldest: Option<(SourceRef, UnixMillis)>,
    /// When a snapshot was last restored as a test; 0 if never.
    pub tested_at: UnixMillis,
    /// When the last full scrub of stored data finished; 0 if never.
    pub scrubbed_at: UnixMillis,
}

/// The protection status of one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceHealth {
    /// Whether it is protected.
    pub state: Protection,
    /// Why it is not protected.
    pub reason: String,
    /// False while no agent reports on its journal, so that problems there are invisible.
    pub is_observed: bool,
    /// When its newest restorable snapshot finished.
    pub restorable_at: Option<UnixMillis>,
}

/// The result of one health check.
#[derive(Debug, Default, Clone)]
pub struct Report {
    /// The protection status of each source.
    pub sources: BTreeMap<SourceRef, SourceHealth>,
    /// The evidence from test restores and copies, for each source that has backups and is not retired.
    pub(crate) proofs: BTreeMap<SourceRef, proof::Proof>,
    /// The status of the primary stores.
    pub stores: Vec<v1::StoreStatus>,
    /// The status of the secondary stores.
    pub copies: Vec<v1::CopyStatus>,
    /// Which parts of the 3-2-1-1-0 backup rule are met.
    pub rule: Vec<v1::RulePart>,
    /// The number of objects repaired since the controller started.
    pub healed: u64,
    /// The PostgreSQL standbys of connected agents.
    pub standbys: Vec<v1::StandbyStatus>,
    /// Summary figures.
    pub counts: Counts,
    /// All problems, critical ones first.
    pub concerns: Vec<Concern>,
    /// How far each source with a journal can be recovered.
    pub recoverable: Vec<v1::Recoverable>,
    /// The estimated recovery time of each PostgreSQL source that has a snapshot.
    pub recovery_times: Vec<v1::RecoveryTime>,
    /// The followed sources.
    pub streams: Vec<v1::SourceStream>,
    /// The deadlines of the periodic tasks.
    pub(crate) deadlines: Vec<TaskDeadline>,
}

impl Report {
    /// The number of sources in a state.
    pub fn count(&self, state: Protection) -> u64 {
        self.sources
            .values()
            .filter(|source| source.state == state)
            .count() as u64
    }

    /// Restricts the report to `scope`: removes everything that describes other vaults or the whole cluster.
    fn limit_to(&mut self, scope: &Scope) -> Result<()> {
        let redact = scope.redactor()?;
        let mut is_cluster_broken = false;
        for mut concern in std::mem::take(&mut self.concerns) {
            match &concern.source {
                Some(source) if scope.has_source(source)? => {
                    concern.text = redact(&concern.text);
                    concern.cause = concern.cause.as_deref().map(&redact);
                    self.concerns.push(concern);
                }
                Some(_) => {}
                None => is_cluster_broken |= concern.is_broken,
            }
        }
        // Keep a general notice. Otherwise a limited user would see a healthy cluster while a store is failing.
        if is_cluster_broken {
            let concern = Concern::new(
                kinds::hidden_problem(),
                "cluster",
                "",
                "the cluster has a problem that may affect your backups",
            );
            self.concerns
                .push(concern.broken().with_remedy("contact an administrator"));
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

/// Handles to all components that a health check examines.
#[derive(Clone)]
pub struct Health {
    /// The catalog, which describes the expected state.
    pub catalog: Catalog,
    /// The connected agents.
    pub fleet: Arc<dyn Fleet>,
    /// The status of the primary stores.
    pub maintenance: Arc<dyn Maintenance>,
    /// The secondary stores.
    pub sites: Arc<StoreSet>,
    /// This controller's certificates.
    pub certificates: Arc<Certificates>,
    /// The status of the duties.
    pub board: Board,
    /// This controller's cluster membership.
    pub member: Arc<LocalMember>,
    /// The journal spans that have been read so far.
    pub spans: SpanCache,
}

impl Health {
    /// Runs a health check of the whole cluster.
    pub async fn look(&self) -> Result<Report> {
        self.check_scope(&Scope::all(&self.catalog.view())).await
    }

    /// Runs a health check, and returns the part that a client with `scope` may see.
    pub(crate) async fn check_scope(&self, scope: &Scope) -> Result<Report> {
        let view = self.catalog.read().await?;
        let now = self.catalog.now();
        let mut report = Report {
            stores: self.maintenance.stores().await,
            ..Report::default()
        };
        let policies = Policies::read(&view)?;
        for (name, reason) in policies.broken() {
            let text =
                format!("policy {name} is invalid, so its sources are not backed up automatically: {reason}");
            let concern = Concern::new(kinds::policy_invalid(), format!("policy {name}"), "", text).broken();
            report
                .concerns
                .push(concern.with_remedy("apply the policy again"));
        }
        report
            .concerns
            .extend(policies.iter().filter_map(proof::unusable_schedule_concern));
        self.check_waiting_jobs(&view, now, &mut report.concerns)?;
        self.check_cluster(&view, now, &mut report)?;
        let storage = self.check_secondary_stores(&view, now, &mut report).await?;
        self.check_sources(&view, scope, &policies, &storage, now, &mut report)?;
        self.add_proofs(&view, &policies, &storage, now, &mut report)?;
        recovery_time::add(&view, &policies, &*self.fleet, now, &mut report)?;
        if !scope.is_limited() {
            report
                .concerns
                .extend(groups::concerns(&view, &*self.fleet, &policies, now)?);
            report
                .concerns
                .extend(channels::unusable(&self.member.channels())?);
        }
        report
            .concerns
            .extend(members::concerns(&view, &self.member, now)?);

        report.concerns.extend(hooks::unused(&view, &*self.fleet)?);
        self.check_leftovers(&view, scope, &mut report.concerns)?;
        standbys::add(&view, &*self.fleet, scope, &mut report)?;
        report
            .concerns
            .extend(instant::concerns(&view, &*self.fleet, scope)?);
        report.concerns.extend(recovery::concerns(&PlanCheckContext {
            view: &view,
            tails: TailSpans::of(&self.member),
            fleet: &*self.fleet,
            channels: &self.member.channels(),
            now,
        })?);
        report
            .concerns
            .extend(drills::concerns(&drill_statuses(&view, now)?, now));
        count_agents(&view, scope, &mut report.counts)?;
        keys::concerns(
            &view,
            &self.maintenance.stored_epochs(),
            now,
            &mut report.concerns,
        )?;
        self.check_maintenance(&view, now, &mut report)?;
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
    for agent in paged(|after, limit| view.agents(after, limit)) {
        counts.agents += u64::from(scope.has_vault(agent?.vault));
    }
    Ok(())
}

/// Counts the failed jobs of the last day. A dry run is omitted, because its refusal only answers a question.
fn failed_jobs(view: &CatalogView, scope: &Scope, now: UnixMillis) -> Result<u64> {
    let mut count = 0;
    for_jobs_of_last_day(view, now, |job| {
        if !job.work.is_dry_run() && matches!(job.state, JobState::Failed | JobState::Interrupted) {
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
    for job in paged(|after, limit| view.jobs(after, limit)) {
        let job = job?;
        if job.created_at + DAY_MS <= now {
            return Ok(());
        }
        visit(job)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_several_lines_is_shown_as_one() {
        let concern = Concern::new(
            kinds::no_store(),
            "key",
            "",
            "pg_dump failed:\r\n  no such role\n\n",
        );
        assert_eq!(concern.text, "pg_dump failed: no such role");
    }
}
