//! Checks each source for overdue, partial or untested backups, unarchived WAL and waiting jobs, and derives its
//! protection state.

use super::{
    Concern, Counts, HOUR_MS, Health, Kind, Protection, Report, SourceHealth, kinds,
    proof::{decisive_test, found_only_schema_flaws},
    protection::{Copies, Evidence},
    reload,
    replicas::Storage,
    roots,
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{JobState, JobWork, Snapshot, Source, Verdict},
        paged,
    },
    error::Result,
    fleet::{Fleet, queue_of},
    policies::Policies,
    problems::cause,
    recovery::succession::{replacement, withdrawal},
    retention::retired,
    scheduling::{
        ScheduleForecast, Wait, backup_agent, forecast_schedule, newest_restorable, waits_for_window,
    },
    scope::Scope,
    selection::gaps::copy_clause,
};
use holdfast_core::{Code, Name, UnixMillis, count_of, escape, timestamp};
use jiff::tz::{Offset, TimeZone};

/// How long before a deleted host's snapshots expire the warning starts.
const EXPIRY_NOTICE_MS: u64 = 14 * 24 * HOUR_MS;
/// A job that has waited this long for an agent causes a warning.
const JOB_WAIT_WARNING_MS: u64 = HOUR_MS;

impl Health {
    /// Adds the concerns and the protection state of each source in `scope` to the report.
    pub(super) fn check_sources(
        &self,
        view: &CatalogView,
        scope: &Scope,
        policies: &Policies,
        storage: &Storage,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        // The concerns before this position were added by earlier checks. Those about copies can also name a source.
        let earlier_concerns_end = report.concerns.len();
        let mut defaults_to_utc = false;
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = &source?;
            if !scope.has_source(&source.source)? {
                continue;
            }
            if let Some(successor) = replacement(view, &*self.fleet, source)? {
                let kept_until = retired::kept_until(view, policies, &source.source)?;
                let concerns = Vec::from_iter(expiry_concern(source, kept_until, now));
                let state = (Protection::Retired, format!("{successor} has replaced it"));
                super::withdrawn::add(view, source, state, concerns, report)?;
                continue;
            }
            if let Some(reason) = withdrawal(view, &source.source)?
                && !view.is_retired(source)?
            {
                super::withdrawn::check(view, source, &reason.to_string(), report)?;
                continue;
            }
            let forecast = forecast_schedule(view, policies, source, now)?;
            let policy = forecast.as_ref().map(|forecast| forecast.policy);
            defaults_to_utc |= policy.is_some_and(|compiled| {
                compiled.policy.time_zone.is_none() && compiled.record.time_zone == "UTC"
            });

            // Collect the source's concerns.
            let source_concerns_start = report.concerns.len();
            roots::add_damage_concerns(view, source, &mut report.concerns)?;
            report.concerns.extend(super::anomalies::concerns(view, source)?);
            if let Some(policy) = policy.filter(|compiled| compiled.policy.is_scheduled()) {
                let slow = super::slow_backups::concern(view, &source.source, policy, now)?;
                report.concerns.extend(slow);
            }
            add_backup_concerns(view, source, forecast.as_ref(), &mut report.concerns)?;
            report.concerns.extend(expiry_concern(
                source,
                retired::kept_until(view, policies, &source.source)?,
                now,
            ));
            report.concerns.extend(reload::unapplied(source, &*self.fleet));
            if source.postgres.is_some() {
                report
                    .recoverable
                    .extend(self.recoverable(source, &mut report.concerns)?);
                self.check_spools(source, &mut report.concerns);
                self.check_source_members(view, source, now, report)?;
            }
            let wait_reason = self.check_stream(view, source, now, report)?;

            // Find a defect that puts the source at risk: its first critical concern, or else a cloned agent.
            let copy_concerns = report.concerns[..earlier_concerns_end]
                .iter()
                .filter(|concern| concern.source.as_ref() == Some(&source.source));
            let first_critical = report.concerns[source_concerns_start..]
                .iter()
                .chain(copy_concerns)
                .find(|concern| concern.is_broken);
            let defect = first_critical.map(|concern| concern.text.clone()).or_else(|| {
                match backup_agent(source, &*self.fleet) {
                    Err(wait @ Wait::Double(_)) => Some(wait.to_string()),
                    _ => None,
                }
            });

            // Derive the protection state: from the snapshots, or from the journal if the source takes none.
            let mut health = if source.is_journal_only() || source.is_deleted() {
                let journal_policy = view
                    .source_plan(&source.source)?
                    .and_then(|plan| policies.get(&plan.policy));
                let copies =
                    storage.journal_copies(view, journal_policy.map(|compiled| &compiled.policy), source)?;
                self.journal_health(view, source, defect, copies, report)?
            } else {
                let copies = storage.copies(
                    view,
                    policy.map(|compiled| &compiled.policy),
                    newest_restorable(view, source)?.as_ref(),
                )?;
                let evidence = Evidence::read(view, source, forecast.as_ref(), copies, defect)?;
                update_counts(source, &evidence, now, &mut report.counts);
                report.concerns.splice(
                    source_concerns_start..source_concerns_start,
                    evidence_concerns(source, &evidence, &*self.fleet, now),
                );
                self.source_health(source, &evidence, now)
            };
            // A source is not protected yet while its stream is waiting.
            if let (Protection::Protected | Protection::Manual, Some(reason)) = (health.state, wait_reason) {
                (health.state, health.reason) = (Protection::Pending, reason);
            }
            report.sources.insert(source.source.clone(), health);
            for concern in &mut report.concerns[source_concerns_start..] {
                concern.source = Some(source.source.clone());
            }
        }
        if defaults_to_utc {
            report
                .concerns
                .extend(unnamed_zone_concern(&TimeZone::system(), now));
        }
        Ok(())
    }

    fn source_health(&self, source: &Source, evidence: &Evidence, now: UnixMillis) -> SourceHealth {
        let (state, reason) = evidence.verdict(now);
        let is_observed = evidence.is_retired
            || source.journal.is_none()
            || source.agents().any(|agent| self.fleet.is_connected(agent));
        SourceHealth {
            state,
            reason,
            is_observed,
            restorable_at: evidence.saved_at,
        }
    }

    /// The protection state of a source that takes no snapshots. It is protected by a current journal with the required
    /// copies.
    fn journal_health(
        &self,
        view: &CatalogView,
        source: &Source,
        defect: Option<String>,
        copies: Copies,
        report: &mut Report,
    ) -> Result<SourceHealth> {
        let name = source.source.to_string();
        // `check_stream` has just added this source's entry, if it has one.
        let recoverable = report
            .recoverable
            .last()
            .filter(|recoverable| recoverable.source == name);
        let restorable_at = recoverable.map(|recoverable| recoverable.until);
        let (state, reason) = match (defect, copies) {
            _ if source.is_deleted() => (Protection::Retired, "it was deleted".into()),
            _ if view.is_retired(source)? => (Protection::Retired, "all its hosts were deleted".into()),
            (Some(reason), _) | (None, Copies::Failing(reason)) => (Protection::AtRisk, reason),
            _ if restorable_at.is_none() => (Protection::Pending, "waiting for its first record".into()),
            (None, Copies::Awaited(reason)) => (Protection::Pending, reason),
            (None, Copies::Complete) => (Protection::Protected, String::new()),
        };
        report.counts.sources += 1;
        report.counts.in_time += u64::from(state == Protection::Protected);
        Ok(SourceHealth {
            is_observed: state == Protection::Retired
                || source.agents().any(|agent| self.fleet.is_connected(agent)),
            state,
            reason,
            restorable_at,
        })
    }

    /// Reports WAL that is waiting in agents' spools, and the cause. `journal.tails` holds the spool records. Uses the
    /// agents' latest reports, because querying each agent would be slow.
    fn check_spools(&self, source: &Source, concerns: &mut Vec<Concern>) {
        let name = &source.source;
        for spool in source.journal.iter().flat_map(|journal| &journal.tails) {
            let report = self.fleet.queues(&spool.agent);
            let queue =
                queue_of(report.as_ref(), &spool.agent, name).filter(|queue| queue.mark == spool.mark[..]);
            if queue.is_none() {
                let text = format!(
                    "agent {} is offline or was lost, and its spool may contain unarchived WAL",
                    spool.agent
                );
                let key = format!("spool {name} {}", spool.agent);
                let concern = Concern::new(kinds::wal_stranded(&spool.agent), key, name.to_string(), text);
                concerns.push(concern.with_remedy(format!(
                    "to recover without that WAL, use `restore --accept-loss`; if the spool is permanently lost, \
                     run `journal give-up {name} --agent {}`",
                    spool.agent
                )));
            }
        }
        for agent in source.agents() {
            let report = self.fleet.queues(agent);
            let alerts = queue_of(report.as_ref(), agent, name).map(|queue| queue.alerts.as_slice());
            // Name the agent only if it is not the source's own.
            let agent_suffix = if *agent == name.agent {
                String::new()
            } else {
                format!(" at {agent}")
            };
            for (number, alert) in alerts.unwrap_or_default().iter().enumerate() {
                let key = format!("wal {name} {agent} {number}");
                let subject = format!("{name}{agent_suffix}");
                concerns.push(Concern::new(kinds::wal_alert(name), key, subject, alert).broken());
            }
        }
    }

    /// Reports jobs that have waited too long for an agent.
    pub(super) fn check_waiting_jobs(
        &self,
        view: &CatalogView,
        now: UnixMillis,
        concerns: &mut Vec<Concern>,
    ) -> Result<()> {
        let is_waiting = |state| matches!(state, JobState::Queued | JobState::Offered);
        for job in view.active_jobs(None)? {
            let waited_ms = now.saturating_sub(job.created_at);
            if !is_waiting(job.state) || waited_ms < JOB_WAIT_WARNING_MS || waits_for_window(view, &job, now)?
            {
                continue;
            }
            if let Some(source) = view
                .source(&job.source)?
                .filter(|source| source.is_served_by(&job.agent))
                && replacement(view, &*self.fleet, &source)?.is_some()
            {
                continue;
            }
            let mut kind = kinds::job_waiting();
            let reason = if !self.fleet.is_connected(&job.agent) {
                kind = kinds::job_without_agent(&job.agent);
                format!("agent {} is not connected", job.agent)
            } else if job.attempt > 1 {
                format!("it was interrupted {}", count_of(job.attempt - 1, "time"))
            } else {
                format!("agent {} has no free job slot", job.agent)
            };
            let text = format!(
                "job {} has been waiting for {} h: {reason}",
                job.id,
                waited_ms / HOUR_MS
            );
            let mut concern = Concern::new(kind, format!("job {}", job.id), job.source.to_string(), text);
            (concern.since, concern.source) = (job.created_at, Some(job.source));
            concerns.push(concern);
        }
        Ok(())
    }
}

fn update_counts(source: &Source, evidence: &Evidence, now: UnixMillis, counts: &mut Counts) {
    counts.sources += 1;
    counts.snapshots += source.snapshots;
    if let Some(test) = &source.last_test {
        counts.tested_at = counts.tested_at.max(test.at);
    }
    // A deleted host cannot be backed up, so it is not counted as late or unprotected.
    if evidence.is_retired {
        return;
    }
    counts.unprotected += u64::from(source.snapshots == 0);
    if let Some(saved_at) = evidence.saved_at
        && counts.oldest.as_ref().is_none_or(|(_, at)| saved_at < *at)
    {
        counts.oldest = Some((source.source.clone(), saved_at));
    }
    match evidence.overdue_at {
        Some(at) if at < now => counts.late += 1,
        Some(_) => counts.in_time += u64::from(evidence.saved_at.is_some()),
        None => counts.unplanned += 1,
    }
}

/// The concerns that follow from the evidence. Defects and failing stores are reported separately.
fn evidence_concerns(
    source: &Source,
    evidence: &Evidence,
    fleet: &dyn Fleet,
    now: UnixMillis,
) -> Vec<Concern> {
    let name = &source.source;
    let concern_for = |kind: Kind, key: &str, text: &str| {
        Concern::new(kind, format!("{key} {name}"), name.to_string(), text)
    };
    let mut concerns = Vec::new();
    if evidence.is_retired {
        return concerns;
    }
    if let Some(text) = evidence.backup_problem(now) {
        let since = evidence.overdue_at.filter(|at| *at < now).unwrap_or_default();
        let remedy = format!("see `get schedule {name}`, fix the cause, then run `backup run {name} --wait`");
        let (kind, cause) = diagnose_backup(source, evidence, fleet);
        let concern = concern_for(kind, "backup", &text).with_cause(&cause);
        concerns.push(Concern {
            since,
            ..concern.broken().with_remedy(remedy)
        });
    } else if evidence.saved_at.is_none() {
        concerns.push(Concern {
            is_quiet: true,
            ..concern_for(kinds::no_snapshot(name), "first", "it has no snapshot yet")
                .with_remedy(format!("run `backup run {name}`"))
        });
    }
    if let Some(obstacle) = &evidence.obstacle {
        concerns.push(
            concern_for(kinds::schedule_blocked(name), "plan", obstacle)
                .broken()
                .with_remedy("no backup is scheduled until the policy is corrected"),
        );
    }
    if let Some((since, text)) = &evidence.loss {
        let remedy = format!(
            "older snapshots are retained; when the data is restored, or if it was removed on purpose, run \
             `retention accept {name}`"
        );
        concerns.push(Concern {
            since: *since,
            ..concern_for(kinds::data_missing(name), "lost", text)
                .broken()
                .with_remedy(remedy)
        });
    }
    concerns
}

/// The kind and the cause of a source's lack of a recent backup. The cause is empty if it is unknown.
fn diagnose_backup(source: &Source, evidence: &Evidence, fleet: &dyn Fleet) -> (Kind, String) {
    let name = &source.source;
    // The catalog does not record which of several agents ran the backup.
    let only_agent = (source.agents().count() == 1).then_some(&name.agent);
    let has_only_partial_snapshots = evidence.has_snapshots && evidence.saved_at.is_none();
    match (&evidence.error, only_agent) {
        (Some(error), _) => cause::of_failed_backup(error, name, only_agent.map_or("its host", Name::as_str)),
        (None, Some(agent)) if !fleet.is_connected(agent) && !has_only_partial_snapshots => (
            kinds::backup_without_agent(agent),
            format!("agent {agent} is not connected"),
        ),
        (None, _) => (kinds::no_recent_backup(name), String::new()),
    }
}

/// Warns of a system time zone that differs from UTC and has no name. Policies store their zone by name.
fn unnamed_zone_concern(zone: &TimeZone, now: UnixMillis) -> Option<Concern> {
    let now = timestamp(now)?;
    let is_utc = zone.to_offset(now) == Offset::UTC && zone.following(now).next().is_none();
    let text = "the controller's time zone has no name, so policies without `time_zone` use UTC";
    (zone.iana_name().is_none() && !is_utc).then(|| {
        Concern::new(kinds::zone_unnamed(), "zone", "", text)
            .with_remedy("set `time_zone` in each policy, for example Asia/Tokyo")
    })
}

/// Concerns about the content of a source's backups and about its test restores.
fn add_backup_concerns(
    view: &CatalogView,
    source: &Source,
    forecast: Option<&ScheduleForecast<'_>>,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    let name = &source.source;
    let is_retired = view.is_retired(source)?;
    // `usual` is the baseline for the amount of new data per backup.
    if let Some(forecast) = forecast.filter(|forecast| forecast.plan.usual.surged_at > 0) {
        let text = "an unusually large share of the data changed between two backups; check whether files were \
             encrypted or replaced";
        let mut concern = Concern::new(
            kinds::unusual_change(name),
            format!("surge {name}"),
            name.to_string(),
            text,
        );
        concern.since = forecast.plan.usual.surged_at;
        concerns.push(concern.with_remedy(format!(
            "compare with `holdfastctl diff {name}@SNAPSHOT {name}@latest`. Retention keeps all older snapshots \
             for a week, or until you confirm the change with `holdfastctl retention accept {name}`"
        )));
    }
    let latest = source
        .latest
        .map(|latest| view.snapshot(latest))
        .transpose()?
        .flatten();
    if let Some(latest) = &latest
        && !is_retired
    {
        concerns.extend(agent_warning(view, latest)?);
        super::omissions::add_concerns(view, source, concerns)?;
        super::gaps::add_concerns(view, source, latest, concerns)?;
    }
    if let Some(test) = decisive_test(view, source)?
        .as_ref()
        .filter(|test| test.verdict != Verdict::Ok && !is_retired)
    {
        let (key, findings) = (format!("test {name}"), count_of(test.findings, "finding"));
        let mut concern = if found_only_schema_flaws(view, test)? {
            let text = format!(
                "its backup restores, but the database has invalid indexes or constraints: {findings}"
            );
            Concern::new(kinds::schema_flaws(test.job), key, name.to_string(), text)
        } else {
            let text = if source.last_test.as_ref() == Some(test) {
                format!("its last test restore did not pass: {findings}")
            } else if source.newer_failed_test.is_some() {
                format!(
                    "a test restore did not pass, and the later ones examined older snapshots: {findings}"
                )
            } else {
                format!("a test restore did not pass, and the later ones skipped the stream: {findings}")
            };
            let separator = if test.damage.is_empty() { "" } else { ": " };
            let (damage, copy) = (escape(&test.damage), copy_clause(view, name, test.snapshot)?);
            let text = format!("{text}{separator}{damage}{copy}");
            Concern::new(kinds::test_failed(test.job), key, name.to_string(), text).broken()
        };
        concern.since = test.at;
        concerns.push(concern.with_remedy(format!("see `describe jobs {}`", test.job)));
    }
    // Report a test restore that was scheduled after the last result, but is no longer running. That happens if its
    // scratch directory is missing or full.
    let last_result_at = source.last_test.as_ref().map_or(0, |test| test.at);
    let awaits_test_result = forecast.is_some_and(|forecast| {
        forecast.policy.policy.test_restore.is_some() && forecast.plan.tested > last_result_at
    });
    if awaits_test_result
        && !view
            .active_jobs(None)?
            .iter()
            .any(|job| job.source == *name && matches!(job.work, JobWork::TestRestore(_)))
    {
        let concern = Concern::new(
            kinds::scheduled_test_not_run(name),
            format!("untested {name}"),
            name.to_string(),
            "its scheduled test restore could not be run",
        );
        concerns.push(concern.with_remedy(format!(
            "run `holdfastctl verify {name} --test-restore --wait` to see the cause"
        )));
    }
    Ok(())
}

/// A problem that the agent reported with an intact snapshot, such as a failed post-hook.
fn agent_warning(view: &CatalogView, latest: &Snapshot) -> Result<Option<Concern>> {
    let outcome = view.job(latest.job)?.and_then(|job| job.outcome);
    let mut findings = outcome.into_iter().flat_map(|outcome| outcome.findings);
    // Skip warnings with a fix: only anomalies have one, and they are reported separately.
    Ok(findings
        .find(|finding| matches!(finding.code(), Code::Warning | Code::Disruption) && finding.fix.is_empty())
        .map(|finding| {
            let name = &latest.source;
            let text = format!("its last backup created a snapshot, but {}", finding.why);
            Concern {
                since: latest.finished_at,
                is_broken: finding.code() == Code::Disruption,
                ..Concern::new(
                    kinds::backup_warning(name),
                    format!("warning {name}"),
                    name.to_string(),
                    text,
                )
                .with_remedy(format!("fix the cause, then run `backup run {name} --wait`"))
            }
        }))
}

/// Warns that the last snapshots of a deleted host are about to expire.
fn expiry_concern(source: &Source, kept_until: Option<UnixMillis>, now: UnixMillis) -> Option<Concern> {
    let name = &source.source;
    let is_near = |until: &u64| (now..now.saturating_add(EXPIRY_NOTICE_MS)).contains(until);
    let until = kept_until.filter(|until| is_near(until) && source.snapshots > 0)?;
    let text = format!(
        "its host was deleted, and its scheduled snapshots expire on {}",
        retired::format_day(until)
    );
    let concern = Concern::new(
        kinds::snapshots_expire(&name.agent),
        format!("expiry {name}"),
        name.to_string(),
        text,
    );
    Some(concern.with_remedy(format!(
        "to keep them: `holdfastctl delete agent {} --keep-until forever`",
        name.agent
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unnamed_zone_is_reported_unless_it_equals_utc() {
        for (rule, is_reported) in [
            ("JST-9", true),
            ("GMT0BST,M3.5.0/1,M10.5.0", true),
            ("UTC0", false),
        ] {
            assert_eq!(
                unnamed_zone_concern(&TimeZone::posix(rule).unwrap(), 0).is_some(),
                is_reported,
                "{rule}"
            );
        }
        assert_eq!(
            unnamed_zone_concern(&TimeZone::get("Asia/Tokyo").unwrap(), 0),
            None
        );
    }
}
