//! Predicts from the catalog whether a restore can reach its target and meet the plan's RPO.

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{JobWork, RecoveryPoint},
        query::groups::GroupQueries as _,
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
    policies::Policies,
    recovery::restore::{self, ReplayLimit},
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_policy::{Progress, format_duration};
use holdfast_recovery::{Finding, Operation, Run, RunKind, Task};

/// Maximum number of scheduled backups that are examined to find the longest interval. It covers a week of hourly
/// backups.
const SCHEDULED_MAX: usize = 200;

/// Returns the findings for one job of a restore step: a WAL gap before the target, and reasons why the RPO target may
/// be missed. Only a gap can be blocking, and only if `is_required`.
pub(super) fn findings(
    view: &CatalogView,
    tails: &TailSpans,
    run: &Run,
    (task, is_required): (&Task, bool),
    (work, point): (&JobWork, &RecoveryPoint),
    now: UnixMillis,
) -> Result<Vec<Finding>> {
    let (subject, source) = (format!("step {}", task.name), &point.source);
    let replay = match work {
        JobWork::RestoreCluster(spec) => spec.recovery.as_ref(),
        JobWork::DrillRestore(spec) => spec.recovery.as_ref(),
        _ => None,
    };
    let limit = match replay {
        Some(to) if to.target != "immediate" => restore::replay_limit(view, tails, point.snapshot)?,
        None if restore::redis::replays(work) => restore::replay_limit(view, tails, point.snapshot)?,
        _ => None,
    };
    let is_prediction = matches!(run.kind, RunKind::Check | RunKind::DryRun);
    let mut findings = Vec::new();
    if let Some(ReplayLimit {
        until,
        gap: Some(gap),
    }) = &limit
        && run.at.is_none_or(|at| at >= *until)
    {
        let problem = format!(
            "WAL segment {} of {source} is missing from the archive, so replay cannot continue after {}",
            gap.segment,
            timestamp(gap.safe_target.max(*until))
        );
        let remedy = format!(
            "take a backup (`holdfastctl backup run {source}`) or, if the server is lost, recover to a time before \
             the gap: `holdfastctl plan run {} --at {}`",
            run.plan.name,
            timestamp(gap.safe_target)
        );
        // The gap may be on a timeline that replay does not follow. Only the agent can read the timeline histories, so
        // the finding does not block a real run.
        findings.push(Finding::new(
            &subject,
            &problem,
            &remedy,
            is_required && is_prediction,
        ));
    }
    let Some(rpo) = run.plan.rpo_ms().filter(|_| run.kind != RunKind::Real) else {
        return Ok(findings);
    };
    let mut warn = |problem: String, remedy: &str| {
        let problem = format!(
            "{problem}, which exceeds the RPO target of {}",
            format_duration(rpo)
        );
        findings.push(Finding::new(&subject, &problem, remedy, false));
    };
    let newest = limit.as_ref().map_or(point.at, |limit| limit.until.max(point.at));
    let age = point.measured_from.saturating_sub(newest);
    if is_prediction && age > rpo {
        warn(
            format!("a restore of {source} would lose {}", format_duration(age)),
            "",
        );
    }
    // With WAL replay, the schedule does not determine the loss.
    if limit.is_none() && run.at.is_none() {
        let remedy = "schedule more frequent backups, or raise `rpo`";
        match interval(view, task, source, now)? {
            Interval::Longest(longest) if longest > rpo => {
                warn(
                    format!(
                        "scheduled backups of {source} are up to {} apart",
                        format_duration(longest)
                    ),
                    remedy,
                );
            }
            Interval::Unlimited => {
                warn(
                    format!("{source} has no backup schedule and can lose any amount of data"),
                    remedy,
                );
            }
            _ => {}
        }
    }
    Ok(findings)
}

/// The longest time between two scheduled backups of a source.
enum Interval {
    /// In milliseconds.
    Longest(u64),
    /// No backup is scheduled.
    Unlimited,
    /// The backups are triggered by another source's backups or by file changes, or the policy is invalid.
    Unknown,
}

/// Computes the longest interval under each policy that applies (the group's and the source's), and returns the
/// shortest of them.
fn interval(view: &CatalogView, task: &Task, source: &SourceRef, now: UnixMillis) -> Result<Interval> {
    let group_policy = view.group_of(source)?.and_then(|group| group.spec.policy);
    let mut policy_names = Vec::from_iter(group_policy);
    // A step that restores a group cannot use a member's own backups.
    if !matches!(&task.operation, Operation::Restore(step) if step.group.is_some()) {
        let files = view.source(source)?.and_then(|source| source.files);
        if files.is_some_and(|files| !files.on_change.is_empty()) {
            return Ok(Interval::Unknown);
        }
        policy_names.extend(view.source_plan(source)?.map(|plan| plan.policy));
    }
    let (policies, label) = (Policies::read(view)?, source.to_string());
    let progress = Progress {
        planned: now,
        ..Progress::default()
    };
    let mut intervals = Vec::new();
    for name in &policy_names {
        let Some(policy) = policies
            .get(name)
            .filter(|policy| policy.policy.run_after.is_none())
        else {
            return Ok(Interval::Unknown);
        };
        if let Some(next) = policy.timetable.next(&label, &progress, now) {
            let mut times = vec![next.begins];
            times.extend(policy.timetable.following(&label, &next, SCHEDULED_MAX));
            intervals.extend(times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max());
        }
    }
    Ok(intervals
        .into_iter()
        .min()
        .map_or(Interval::Unlimited, Interval::Longest))
}

fn timestamp(millis: UnixMillis) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(millis.cast_signed()).unwrap_or(jiff::Timestamp::MAX)
}
