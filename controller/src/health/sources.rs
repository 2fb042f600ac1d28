//! What is wrong with sources: no backup in time, not all of it, WAL that waits.

use super::{Concern, Counts, HOUR_MS, Health, Report};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{JobState, JobWork, Snapshot, Source, Verdict},
    },
    data::tails::queue_of,
    error::Result,
    plans::{Outlook, Policies, outlook, retired},
};
use holdfast_core::{UnixMillis, limits};
use holdfast_policy::words;

/// A backup that takes longer is told although it goes on.
const RUNS_MAX_MS: u64 = 7 * 24 * HOUR_MS;
/// So long before the snapshots of a deleted host go, that is told.
const EXPIRY_NOTICE_MS: u64 = 14 * 24 * HOUR_MS;
/// A job that nobody has taken on for so long is told.
const WAITING_MS: u64 = HOUR_MS;

impl Health {
    pub(super) fn sources(
        &self,
        view: &CatalogView,
        policies: &Policies,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        let mut after = None;
        loop {
            let page = view.sources(after.as_deref(), limits::LIST_PAGE)?;
            for source in &page.items {
                let outlook = outlook(view, policies, source, now)?;
                count(view, source, outlook.as_ref(), now, &mut report.counts)?;
                let first = report.concerns.len();
                backups(view, source, outlook.as_ref(), now, &mut report.concerns)?;
                report.concerns.extend(expires(
                    source,
                    retired::kept_until(view, policies, &source.source)?,
                    now,
                ));
                if source.postgres.is_some() {
                    report
                        .recoverable
                        .extend(self.recoverable(source, &mut report.concerns)?);
                    self.queues(source, &mut report.concerns);
                }
                for concern in &mut report.concerns[first..] {
                    concern.source = Some(source.source.clone());
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// WAL that waits elsewhere, and what keeps it there. As the agents last said: asking each of them would take its time.
    fn queues(&self, source: &Source, concerns: &mut Vec<Concern>) {
        let name = &source.source;
        for tail in source.journal.iter().flat_map(|journal| &journal.tails) {
            let report = self.fleet.queues(&tail.agent);
            let queue =
                queue_of(report.as_ref(), &tail.agent, name).filter(|queue| queue.mark == tail.mark[..]);
            if queue.is_none() {
                let text = format!(
                    "the spool of agent {}, which is away or was lost, may hold WAL that is not here",
                    tail.agent
                );
                let concern = Concern::new(format!("spool {name} {}", tail.agent), name.to_string(), text);
                concerns.push(concern.helps(format!(
                    "to recover without it: `restore --accept-loss`; if it is lost for good: `journal give-up {name} --agent {}`",
                    tail.agent
                )));
            }
        }
        for agent in source.agents() {
            let report = self.fleet.queues(agent);
            let alerts = queue_of(report.as_ref(), agent, name).map(|queue| queue.alerts.as_slice());
            // Whose it is need not be said of the source's own.
            let whose = if *agent == name.agent {
                String::new()
            } else {
                format!(" at {agent}")
            };
            for (number, alert) in alerts.unwrap_or_default().iter().enumerate() {
                let key = format!("wal {name} {agent} {number}");
                concerns.push(Concern::new(key, format!("{name}{whose}"), alert).broken());
            }
        }
    }

    /// Jobs that wait for an agent.
    pub(super) fn waiting(
        &self,
        view: &CatalogView,
        now: UnixMillis,
        concerns: &mut Vec<Concern>,
    ) -> Result<()> {
        let is_waiting = |state| matches!(state, JobState::Queued | JobState::Offered);
        for job in view.active_jobs(None)? {
            let waits = now.saturating_sub(job.created_at);
            if !is_waiting(job.state) || waits < WAITING_MS {
                continue;
            }
            let why = if !self.fleet.is_connected(&job.agent) {
                format!("agent {} is not connected", job.agent)
            } else if job.attempt > 1 {
                format!("it was interrupted {} times", job.attempt - 1)
            } else {
                format!("agent {} has no room for it yet", job.agent)
            };
            let text = format!("job {} waits since {} h: {why}", job.id, waits / HOUR_MS);
            let mut concern = Concern::new(format!("job {}", job.id), job.source.to_string(), text);
            (concern.since, concern.source) = (job.created_at, Some(job.source));
            concerns.push(concern);
        }
        Ok(())
    }
}

fn count(
    view: &CatalogView,
    source: &Source,
    outlook: Option<&Outlook<'_>>,
    now: UnixMillis,
    counts: &mut Counts,
) -> Result<()> {
    counts.sources += 1;
    counts.snapshots += source.snapshots;
    if let Some(test) = &source.last_test {
        counts.tested_at = counts.tested_at.max(test.at);
    }
    // Nobody can back up what a deleted host had.
    if view.agent(&source.source.agent)?.is_none() {
        return Ok(());
    }
    if source.snapshots == 0 {
        counts.unprotected += 1;
    } else if counts
        .oldest
        .as_ref()
        .is_none_or(|(_, at)| source.latest_at < *at)
    {
        counts.oldest = Some((source.source.clone(), source.latest_at));
    }
    match outlook.map(|outlook| (outlook.overdue_at, outlook.is_overdue(now))) {
        Some((Some(_), false)) if source.snapshots > 0 => counts.in_time += 1,
        Some((Some(_), false)) => {}
        Some((Some(_), true)) => counts.late += 1,
        _ => counts.unplanned += 1,
    }
    Ok(())
}

/// What is wrong with the backups of one source.
fn backups(
    view: &CatalogView,
    source: &Source,
    outlook: Option<&Outlook<'_>>,
    now: UnixMillis,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    let name = &source.source;
    let is_retired = view.agent(&name.agent)?.is_none();
    let mut is_told = false;
    if let Some(outlook) = outlook
        && let Some(concern) = not_in_time(source, outlook, runs(view, source, now)?, now)
    {
        concerns.push(concern);
        is_told = true;
    }
    if let Some((outlook, since)) = outlook.and_then(|outlook| Some((outlook, outlook.plan.lost_since?))) {
        let text = format!(
            "its last backup lacks most of the {} files that were there before: is a disk not mounted?",
            outlook.plan.files.unwrap_or_default()
        );
        let mut concern = Concern::new(format!("lost {name}"), name.to_string(), text).broken();
        concern.since = since;
        concerns.push(concern.helps(format!(
            "older snapshots stay meanwhile; if the files are gone on purpose: `retention accept {name}`"
        )));
    }
    if let Some(outlook) = outlook.filter(|outlook| outlook.plan.usual.surged_at > 0) {
        let text = "far more of it than usual changed from one backup to the next: were its files encrypted or replaced?";
        let mut concern = Concern::new(format!("surge {name}"), name.to_string(), text);
        concern.since = outlook.plan.usual.surged_at;
        concerns.push(concern.helps(format!(
            "compare with `holdfastctl diff {name}@SNAPSHOT {name}@latest`; for a week no older snapshot goes by any rule, or \
             until you say that it was meant: `holdfastctl retention accept {name}`"
        )));
    }
    if source.snapshots == 0 && !is_retired && !is_told {
        let mut concern = Concern::new(
            format!("first {name}"),
            name.to_string(),
            "it has no snapshot yet",
        );
        concern.is_quiet = true;
        concerns.push(concern.helps(format!("run `backup run {name}`")));
    }
    let latest = source
        .latest
        .map(|latest| view.snapshot(latest))
        .transpose()?
        .flatten();
    if let Some(latest) = latest.filter(|latest| latest.partial && !is_retired) {
        concerns.push(not_whole(source, &latest));
    }
    if let Some(test) = source
        .last_test
        .as_ref()
        .filter(|test| test.verdict != Verdict::Ok && !is_retired)
    {
        let text = format!(
            "its last test restore did not go well: {} findings",
            test.findings
        );
        let mut concern = Concern::new(format!("test {name}"), name.to_string(), text).broken();
        concern.since = test.at;
        concerns.push(concern.helps(format!("see `describe jobs {}`", test.job)));
    }
    // Without a scratch directory, or room in it, a planned test comes to no verdict.
    let planned = outlook.filter(|outlook| outlook.policy.policy.test_restore.is_some());
    if planned
        .is_some_and(|outlook| outlook.plan.tested > source.last_test.as_ref().map_or(0, |test| test.at))
        && !view
            .active_jobs(Some(&name.agent))?
            .iter()
            .any(|job| job.source == *name && matches!(job.work, JobWork::TestRestore(_)))
    {
        let concern = Concern::new(
            format!("untested {name}"),
            name.to_string(),
            "its planned test restore could not be run",
        );
        concerns.push(concern.helps(format!(
            "`holdfastctl verify {name} --test-restore --wait` says why"
        )));
    }
    Ok(())
}

/// The last snapshots of a deleted host are about to go.
fn expires(source: &Source, kept_until: Option<UnixMillis>, now: UnixMillis) -> Option<Concern> {
    let name = &source.source;
    let is_near = |until: &u64| (now..now.saturating_add(EXPIRY_NOTICE_MS)).contains(until);
    let until = kept_until.filter(|until| is_near(until) && source.snapshots > 0)?;
    let text = format!(
        "its host was deleted, and the snapshots that its policy took go on {}",
        retired::day(until)
    );
    let concern = Concern::new(format!("expiry {name}"), name.to_string(), text);
    Some(concern.helps(format!(
        "to keep them: `holdfastctl delete agent {} --keep-until forever`",
        name.agent
    )))
}

/// Whether a backup of the source is under way, and has not been for longer than one takes.
fn runs(view: &CatalogView, source: &Source, now: UnixMillis) -> Result<bool> {
    let job = source.active_job.map(|job| view.job(job)).transpose()?.flatten();
    Ok(job.is_some_and(|job| {
        job.state == JobState::Running && now.saturating_sub(job.created_at) < RUNS_MAX_MS
    }))
}

/// A source whose planned backups do not come.
fn not_in_time(source: &Source, outlook: &Outlook<'_>, is_running: bool, now: UnixMillis) -> Option<Concern> {
    let (name, plan) = (&source.source, &outlook.plan);
    let has_failed = plan.failures > 0 && !outlook.run.is_some_and(|run| run.is_retry);
    // After a failure, another attempt is no news until it succeeds.
    if !has_failed && (!outlook.is_overdue(now) || (is_running && plan.error.is_empty())) {
        return None;
    }
    let last = match plan.saved_at {
        0 => "no backup of it was made since it has a policy".to_owned(),
        at => format!("its last backup is {} old", words(now.saturating_sub(at))),
    };
    let why = if plan.error.is_empty() {
        String::new()
    } else {
        format!("; the last run failed: {}", plan.error)
    };
    let mut concern =
        Concern::new(format!("backup {name}"), name.to_string(), format!("{last}{why}")).broken();
    concern.since = if plan.failures > 0 {
        plan.failed_at
    } else {
        outlook.overdue_at.unwrap_or_default()
    };
    Some(concern.helps(format!(
        "see `get schedule {name}`; when the cause is gone: `backup run {name} --wait`"
    )))
}

/// A source whose newest snapshot lacks something.
fn not_whole(source: &Source, latest: &Snapshot) -> Concern {
    let name = &source.source;
    let example = latest.problems.first().map(|problem| {
        let path = String::from_utf8_lossy(&problem.path);
        format!(", for example {path}: {}", problem.reason)
    });
    let text = format!(
        "its last backup is partial: {} things could not be read{}",
        latest.stats.unreadable,
        example.unwrap_or_default()
    );
    let mut concern = Concern::new(format!("partial {name}"), name.to_string(), text);
    concern.since = latest.finished_at;
    concern.helps(format!(
        "`describe snapshots {}` names them; exclude what need not be saved",
        latest.id
    ))
}
