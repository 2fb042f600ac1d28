//! Evidence that a source's backups are restorable: whether they passed a test restore (and if not, why), and whether
//! they exist on more than one disk.

use super::{
    Concern, DAY_MS, Health, Protection, Report, for_jobs_of_last_day, kinds,
    replicas::Storage,
    testers::{Obstacle, Testers},
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{Job, JobState, JobWork, Source, TestSummary, Verdict},
    },
    error::Result,
    policies::{CompiledPolicy, Policies},
};
use holdfast_core::{Code, SourceRef, UnixMillis};
use std::collections::BTreeMap;

/// Time between two automatic test restores of a source.
const TEST_INTERVAL_MS: u64 = 7 * DAY_MS;
/// A test that has been due for this long is reported. By then, the host's quietest hour has passed.
const WAIT_MAX_MS: u64 = DAY_MS;

/// The test and redundancy evidence for one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Proof {
    pub test: TestState,
    pub is_on_one_disk: bool,
}

/// Whether a source's backups are known to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TestState {
    Tested,
    /// Not tested, for the given reason.
    Untested(&'static str),
    /// The source takes no snapshots.
    NotApplicable,
}

/// Whether a source needs an automatic test: it has never been tested, its last test is a week old, or that test failed
/// or skipped the stream and there is a newer snapshot.
pub(crate) fn is_test_due(source: &Source, now: UnixMillis) -> bool {
    source.latest.is_some()
        && !source.is_deleted()
        && source.last_test.as_ref().is_none_or(|test| {
            now.abs_diff(test.at) >= TEST_INTERVAL_MS
                || (source.newer_failed_test.is_some() && source.latest_at > test.at)
                || ((test.verdict != Verdict::Ok || skipped_stream(test))
                    && source.latest != Some(test.snapshot))
        })
}

/// Whether a test restored the snapshot of a continuous source, but did not compare the stream with it.
fn skipped_stream(test: &TestSummary) -> bool {
    test.not_run.iter().any(|check| check == "stream")
}

/// The test whose verdict applies to a source. That is its last one, except that a failure is not cleared by a test of an
/// older snapshot, or by one that skipped the stream.
pub(crate) fn decisive_test(view: &CatalogView, source: &Source) -> Result<Option<TestSummary>> {
    if let Some(test) = source.newer_failed_test.as_deref() {
        return Ok(Some(test.clone()));
    }
    let is_partial_pass = |test: &TestSummary| test.verdict == Verdict::Ok && skipped_stream(test);
    if !source.last_test.as_ref().is_some_and(is_partial_pass) {
        return Ok(source.last_test.clone());
    }
    let tested = view.find_snapshot(&source.source, |snapshot| {
        (snapshot.last_test.as_ref())
            .is_some_and(|test| test.verdict == Verdict::Failed || !skipped_stream(test))
    })?;
    let test = tested.and_then(|snapshot| snapshot.last_test);
    Ok(test
        .filter(|test| test.verdict == Verdict::Failed)
        .or_else(|| source.last_test.clone()))
}

/// Whether a test restored the snapshot, and found only invalid indexes or constraints that the source has too.
pub(super) fn found_only_schema_flaws(view: &CatalogView, test: &TestSummary) -> Result<bool> {
    if test.verdict != Verdict::Findings {
        return Ok(false);
    }
    let outcome = view.job(test.job)?.and_then(|job| job.outcome);
    Ok(outcome.is_some_and(|outcome| {
        !outcome.findings.is_empty()
            && outcome
                .findings
                .iter()
                .all(|finding| finding.code() == Code::Schema)
            && outcome.test.iter().all(|report| report.has_passed_data_checks())
    }))
}

/// Each source's newest test restore of the last day.
pub(crate) fn recent_tests(view: &CatalogView, now: UnixMillis) -> Result<BTreeMap<SourceRef, Job>> {
    let mut tests = BTreeMap::new();
    for_jobs_of_last_day(view, now, |job| {
        if matches!(job.work, JobWork::TestRestore(_)) {
            tests.entry(job.source.clone()).or_insert(job);
        }
        Ok(())
    })?;
    Ok(tests)
}

impl Health {
    /// Adds the evidence about the sources that are already in the report.
    pub(super) fn add_proofs(
        &self,
        view: &CatalogView,
        policies: &Policies,
        storage: &Storage,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        let recent = recent_tests(view, now)?;
        for (name, health) in &report.sources {
            if health.state == Protection::Retired || health.restorable_at.is_none() {
                continue;
            }
            let Some(source) = view.source(name)? else {
                continue;
            };
            let plan = view.source_plan(name)?;
            let policy = plan.as_ref().and_then(|plan| policies.get(&plan.policy));
            let attempt = recent.get(name);
            report
                .concerns
                .extend(attempt.and_then(inconclusive_test_concern));
            let obstacle = Testers::of(view, &source, policy, &*self.fleet)?
                .automatic()
                .err()
                .unwrap_or(Obstacle::Queued);
            if attempt.is_none() {
                let scheduled_at = match plan.as_ref().zip(policy) {
                    Some((plan, policy)) => policy
                        .tests()
                        .and_then(|schedule| schedule.next(policy.tests_since(plan))),
                    None => None,
                };
                let due_at = scheduled_at.unwrap_or_else(|| automatic_test_due_at(&source));
                report.concerns.extend(waiting_test_concern(
                    &source,
                    obstacle,
                    now.saturating_sub(due_at),
                ));
            }
            let is_restorable = match &source.last_test {
                Some(test) => source.newer_failed_test.is_none() && found_only_schema_flaws(view, test)?,
                None => false,
            };
            let has_failed = decisive_test(view, &source)?.is_some_and(|test| test.verdict != Verdict::Ok);
            let test = match attempt {
                _ if source.is_journal_only() => TestState::NotApplicable,
                _ if (source.is_tested(now) && !has_failed) || is_restorable => TestState::Tested,
                Some(job) if !job.state.is_over() => TestState::Untested("a test restore is in progress"),
                _ if has_failed => TestState::Untested("the last test restore did not pass"),
                Some(_) => TestState::Untested("the last test restore was skipped or could not run"),
                None => TestState::Untested(obstacle.reason()),
            };
            let is_on_one_disk = storage.is_on_one_disk(view, &source)?;
            report.proofs.insert(name.clone(), Proof { test, is_on_one_disk });
        }
        Ok(())
    }
}

/// Reports a policy whose `test_restore` cannot be parsed.
pub(super) fn unusable_schedule_concern(policy: &CompiledPolicy) -> Option<Concern> {
    let reason = policy.tests_problem()?;
    let name = &policy.record.name;
    let text =
        format!("policy {name} starts no test restores, because its `test_restore` is invalid: {reason}");
    let concern = Concern::new(
        kinds::test_schedule_invalid(),
        format!("policy {name} tests"),
        "",
        text,
    );
    Some(concern.with_remedy("correct `test_restore`, and apply the policy again"))
}

fn automatic_test_due_at(source: &Source) -> UnixMillis {
    source.last_test.as_ref().map_or(source.created_at, |test| {
        // A test that did not pass is repeated on the next day.
        let interval = if is_test_due(source, test.at) {
            DAY_MS
        } else {
            TEST_INTERVAL_MS
        };
        test.at.saturating_add(interval)
    })
}

/// Reports a test that keeps waiting. A `test_agent` that can never run it is reported at once.
fn waiting_test_concern(source: &Source, obstacle: Obstacle, waited_ms: u64) -> Option<Concern> {
    let is_permanent = matches!(
        obstacle,
        Obstacle::TestAgentLacksKeys | Obstacle::TestAgentNotEnabled
    );
    let is_reported = source.latest.is_some() && (is_permanent || waited_ms >= WAIT_MAX_MS);
    let (name, remedy) = (&source.source, obstacle.remedy().filter(|_| is_reported)?);
    let text = format!("its test restore is waiting: {}", obstacle.reason());
    let concern = Concern::new(
        kinds::test_waiting(),
        format!("waiting test {name}"),
        name.to_string(),
        text,
    );
    Some(Concern {
        source: Some(name.clone()),
        ..concern.with_remedy(remedy)
    })
}

/// Explains an automatic test that the agent skipped or could not finish.
fn inconclusive_test_concern(job: &Job) -> Option<Concern> {
    let outcome = job
        .outcome
        .as_ref()
        .filter(|outcome| outcome.test.is_none() && job.is_automatic_test())?;
    let (name, is_skipped) = (&job.source, job.state == JobState::Cancelled);
    let verb = if is_skipped {
        "was skipped"
    } else {
        "could not run"
    };
    let text = format!("its automatic test restore {verb}: {}", outcome.error);
    Some(Concern {
        since: job.finished_at,
        source: Some(name.clone()),
        is_quiet: is_skipped,
        ..Concern::new(
            kinds::automatic_test_not_run(name),
            format!("automatic test {name}"),
            name.to_string(),
            text,
        )
        .with_remedy("it is retried daily")
    })
}
