//! Predicts from the catalog whether a restore can reach its target and meet the plan's recovery point objective
//! (RPO), which is the longest period of writes that a recovery may lose.

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{JobWork, RecoveryPoint},
        query::groups::GroupQueries as _,
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
    policies::Policies,
    recovery::restore::{self, Goal, ReplayLimit},
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_policy::{Progress, format_duration};
use holdfast_recovery::{Finding, Operation, Run, RunKind, Task};

/// Maximum number of scheduled backups that are examined to find the longest interval. It covers a week of hourly
/// backups.
const SCHEDULED_MAX: usize = 200;

/// A job that a restore step would create.
pub(super) struct PlannedRestore<'a> {
    pub task: &'a Task,
    pub work: &'a JobWork,
    /// The recovery point of the selected snapshot, without any replay.
    pub point: &'a RecoveryPoint,
    /// Whether a finding may block the run. Otherwise all findings are warnings.
    pub may_block: bool,
}

/// Returns the findings for one job of a restore step: a WAL gap before the target, and reasons why the RPO target may
/// be missed. Only a gap can be blocking, and only in a check or a dry run.
pub(super) fn findings(
    view: &CatalogView,
    tails: &TailSpans,
    run: &Run,
    job: &PlannedRestore<'_>,
    now: UnixMillis,
) -> Result<Vec<Finding>> {
    let (task, work, point) = (job.task, job.work, job.point);
    let (subject, source) = (format!("step {}", task.name), &point.source);
    let limit = limit_of(view, tails, work, point)?;
    let stop_at = Goal::of(run, &task.name).point.map(|point| point.at).or(run.at);
    let is_prediction = matches!(run.kind, RunKind::Check | RunKind::DryRun);
    let mut findings = Vec::new();

    // Report a WAL gap, unless the run recovers to a time before it.
    if let Some(ReplayLimit {
        until,
        gap: Some(gap),
    }) = &limit
        && stop_at.is_none_or(|at| at >= *until)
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
            job.may_block && is_prediction,
        ));
    }

    // Compare the expected data loss with the RPO. A real run measures its loss instead.
    if run.kind == RunKind::Real {
        return Ok(findings);
    }
    let Some(rpo) = run.plan.rpo_ms() else {
        return Ok(findings);
    };
    let mut warn = |problem: String, remedy: &str| {
        let problem = format!(
            "{problem}, which exceeds the RPO target of {}",
            format_duration(rpo)
        );
        findings.push(Finding::new(&subject, &problem, remedy, false));
    };
    let replayed_until = limit
        .as_ref()
        .map(|limit| limit.until.min(stop_at.unwrap_or(limit.until)));
    let recoverable_until = replayed_until.unwrap_or_default().max(point.at);
    let loss_ms = point.measured_from.saturating_sub(recoverable_until);
    if is_prediction && loss_ms > rpo {
        warn(
            format!("a restore of {source} would lose {}", format_duration(loss_ms)),
            "",
        );
    }
    // Also check the backup schedule. It determines the loss only if no changes are replayed after the snapshot.
    if limit.is_none() && run.at.is_none() {
        let remedy = "schedule more frequent backups, or raise `rpo`";
        match backup_interval(view, task, source, run.plan.consistent, now)? {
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

/// How far a job could replay changes after its snapshot; `None` if it replays none.
pub(super) fn limit_of(
    view: &CatalogView,
    tails: &TailSpans,
    work: &JobWork,
    point: &RecoveryPoint,
) -> Result<Option<ReplayLimit>> {
    let postgres_recovery = match work {
        JobWork::RestoreCluster(spec) => spec.recovery.as_ref(),
        JobWork::DrillRestore(spec) => spec.recovery.as_ref(),
        _ => None,
    };
    let replays_changes = match postgres_recovery {
        // The target `immediate` stops at the end of the backup.
        Some(recovery) => recovery.target != "immediate",
        None => restore::stream::replays(work) || restore::masks_after_replay(work),
    };
    if !replays_changes {
        return Ok(None);
    }
    restore::replay_limit(view, tails, point.snapshot)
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
fn backup_interval(
    view: &CatalogView,
    task: &Task,
    source: &SourceRef,
    is_consistent: bool,
    now: UnixMillis,
) -> Result<Interval> {
    let group_policy = view.group_of(source)?.and_then(|group| group.spec.policy);
    let mut policy_names = Vec::from_iter(group_policy);
    // A step that restores a group cannot use a member's own backups, except at a consistent point.
    if is_consistent || !matches!(&task.operation, Operation::Restore(step) if step.group.is_some()) {
        if view
            .source(source)?
            .is_some_and(|source| source.on_change().is_some())
        {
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
