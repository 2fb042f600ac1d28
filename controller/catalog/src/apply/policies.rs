//! The commands that store and assign policies, queue scheduled jobs and record their outcomes. Also records free
//! space, sent alerts and scrub progress.
//!
//! Each source has two records here. Its `SourcePlan` holds its policy and the state of its schedule, and its
//! `Shortfall` holds its unresolved problems.

use super::{
    Context, Outcome, jobs, refuse,
    snapshots::{anomalies, shortfalls},
};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    model::{
        EXTRA_SUFFIX, FreeSpaceHistory, Job, JobOutcome, JobState, JobWork, PolicyChange, PolicyRecord,
        Purpose, RecoverySpec, RunStats, Scrub, SentAlert, Source, SourcePlan, TestRestoreSpec,
    },
    query::{Queries, groups::GroupQueries as _},
};
use holdfast_core::{JobId, Name, SnapshotId, SourceRef, UnixMillis};
use holdfast_policy::{ChangeBaseline, ExtraOutcome, FileCountBaseline, STANDARD};

/// Maximum size of a policy document, in bytes.
const DOCUMENT_MAX: usize = 16 * 1024;
/// Maximum number of policies in a cluster, because all of them are read at once.
const POLICIES_MAX: usize = 1000;
/// Maximum length of the error stored with a source, in characters. Its job has the full text.
const ERROR_MAX: usize = 300;
/// Maximum number of sent alerts that one entry records.
pub const SENT_ALERTS_MAX: usize = 1000;
/// Number of days of free space history to keep.
const FREE_SPACE_HISTORY_DAYS: usize = 30;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The prefix of a scheduled job's `requested_by`, which is followed by the policy's name.
const REQUESTED_BY_PREFIX: &str = "policy/";

/// Creates or updates a policy.
pub(super) fn put<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    document: &str,
    time_zone: &str,
) -> Outcome {
    if document.len() > DOCUMENT_MAX {
        return refuse::too_large(format!("a policy document must not exceed {DOCUMENT_MAX} bytes"));
    }
    let previous = cx.txn.policy(name)?;
    let created = previous.is_none();
    if created && cx.txn.policies()?.len() >= POLICIES_MAX {
        return refuse::too_large(format!(
            "the limit of {POLICIES_MAX} policies has been reached; delete unused ones (see `holdfastctl get \
             policies`)"
        ));
    }
    let changed = previous
        .as_ref()
        .is_none_or(|previous| previous.document != document || previous.time_zone != time_zone);
    if changed {
        let is_rescheduled = previous.as_ref().is_none_or(|previous| {
            previous.time_zone != time_zone
                || schedule_fields(&previous.document) != schedule_fields(document)
        });
        let schedule_at = previous.as_ref().map_or(0, |previous| previous.schedule_at);
        let record = PolicyRecord {
            name: name.clone(),
            document: document.to_owned(),
            time_zone: time_zone.to_owned(),
            created_at: previous.map_or(cx.now, |previous| previous.created_at),
            changed_at: cx.now,
            schedule_at: if is_rescheduled { cx.now } else { schedule_at },
        };
        cx.txn.put(keys::policy(name), &record)?;
    }
    Ok(Reply::Put { created, changed })
}

/// Extracts the fields of a policy document that determine when runs are scheduled.
fn schedule_fields(document: &str) -> [Option<serde_json::Value>; 4] {
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    ["schedule", "run_after", "adaptive", "time_zone"].map(|name| document.get(name).cloned())
}

/// Deletes a policy that nothing uses. Deleting the `STANDARD` policy restores its built-in definition, and is allowed
/// while it is in use.
pub(super) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name) -> Outcome {
    if cx.txn.policy(name)?.is_none() {
        let message = if name.as_str() == STANDARD {
            format!("policy {name} is built in and has not been modified")
        } else {
            format!("there is no policy {name}")
        };
        return refuse::not_found(message);
    }
    for mut group in cx.txn.groups()? {
        if group.spec.policy.as_ref() != Some(name) {
            continue;
        }
        if name.as_str() != STANDARD {
            return refuse::conflict(format!(
                "group {} uses policy {name}; first assign another policy",
                group.spec.name
            ));
        }
        group.changed_at = cx.now;
        cx.txn.put(keys::group(&group.spec.name), &group)?;
    }
    // Only the modified built-in policy can be deleted while a source uses it.
    for Source { source, .. } in cx.txn.all(&[keys::SOURCE])? {
        let Some(mut schedule) = cx
            .txn
            .source_plan(&source)?
            .filter(|schedule| schedule.policy == *name)
        else {
            continue;
        };
        if name.as_str() != STANDARD {
            return refuse::conflict(format!(
                "source {source} uses policy {name}; first assign another policy, or set `policy: none` in \
                 its file"
            ));
        }
        // The built-in policy takes its place, which counts as a new assignment.
        schedule.assigned_at = cx.now;
        cx.txn.put(keys::source_plan(&source), &schedule)?;
    }
    cx.txn.delete(keys::policy(name));
    Ok(Reply::Done)
}

/// Applies the policy setting of a source's document. Returns whether the assignment changed.
pub(super) fn assign<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    change: &PolicyChange,
    is_new: bool,
) -> Outcome<bool> {
    let previous = cx.txn.source_plan(source)?;
    let policy = match change {
        PolicyChange::Keep => return Ok(false),
        PolicyChange::Standard if !is_new => return Ok(false),
        PolicyChange::Standard => STANDARD
            .parse::<Name>()
            .or_else(|error| refuse::internal(error.to_string()))?,
        PolicyChange::None => {
            // A member of a group inherits the group's policy.
            let Some(inherited) = cx.txn.group_of(source)?.and_then(|group| group.spec.policy) else {
                cx.txn.delete(keys::source_plan(source));
                return Ok(previous.is_some());
            };
            inherited
        }
        PolicyChange::Is(name) => name.clone(),
    };
    if previous
        .as_ref()
        .is_some_and(|previous| previous.policy == policy)
    {
        return Ok(false);
    }
    if policy.as_str() != STANDARD && cx.txn.policy(&policy)?.is_none() {
        return refuse::not_found(format!(
            "source {source}: there is no policy {policy}; apply the policy first, or see `holdfastctl get \
             policies`"
        ));
    }
    // The schedule starts afresh, but the records of earlier backups and test restores carry over.
    let schedule = SourcePlan {
        policy,
        assigned_at: cx.now,
        planned: cx.now,
        failures: 0,
        failed_at: 0,
        error: String::new(),
        files: previous.as_ref().and_then(|previous| previous.files),
        lost_since: previous.as_ref().and_then(|previous| previous.lost_since),
        meant: previous.as_ref().and_then(|previous| previous.meant),
        usual: previous
            .as_ref()
            .map_or_else(ChangeBaseline::default, |previous| previous.usual),
        tested: previous.as_ref().map_or(0, |previous| previous.tested),
        saved_at: previous.as_ref().map_or(0, |previous| previous.saved_at),
        extra_run: previous.as_ref().and_then(|previous| previous.extra_run),
        whole_at: previous.map_or(0, |previous| previous.whole_at),
    };
    cx.txn.put(keys::source_plan(source), &schedule)?;
    Ok(true)
}

/// Queues a scheduled backup. Only one proposal succeeds for each scheduled time and attempt.
pub(super) fn queue_backup<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    source: &SourceRef,
    agent: &Name,
    scheduled_at: UnixMillis,
) -> Outcome {
    let Some(mut schedule) = cx.txn.source_plan(source)? else {
        return refuse::not_found(format!("source {source} has no policy"));
    };
    let Reply::Job(mut job) = jobs::create(cx, id, &JobWork::Backup, source, agent)? else {
        return refuse::internal("unexpected reply when creating a job");
    };
    // `planned` is the scheduled time of the previous backup. Unless this backup retries that one, reset the failures.
    if schedule.planned != scheduled_at {
        (schedule.planned, schedule.failures, schedule.failed_at) = (scheduled_at, 0, 0);
    }
    job.requested_by = format!("{REQUESTED_BY_PREFIX}{}", schedule.policy);
    cx.txn.put(keys::source_plan(source), &schedule)?;
    cx.txn.put(keys::job(id), &*job)?;
    Ok(Reply::Job(job))
}

/// Queues an extra backup. It follows the window and the priority of the source's policy, but not its schedule.
pub(super) fn queue_extra_backup<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    source: &SourceRef,
    agent: &Name,
) -> Outcome {
    let Some(schedule) = cx.txn.source_plan(source)? else {
        return refuse::conflict(format!("source {source} no longer has a policy"));
    };
    let Reply::Job(mut job) = jobs::create(cx, id, &JobWork::Backup, source, agent)? else {
        return refuse::internal("unexpected reply when creating a job");
    };
    job.requested_by = format!("{REQUESTED_BY_PREFIX}{}{EXTRA_SUFFIX}", schedule.policy);
    cx.txn.put(keys::job(id), &*job)?;
    Ok(Reply::Job(job))
}

/// Returns the policy that scheduled the job, or under which it runs as an extra backup.
pub fn of_job(job: &Job) -> Option<Name> {
    match job.purpose() {
        Purpose::Scheduled(policy) | Purpose::Extra(policy) => Some(policy),
        _ => None,
    }
}

/// Whether the source's `max_replay` started the job.
pub fn is_extra_backup(job: &Job) -> bool {
    matches!(job.purpose(), Purpose::Extra(_))
}

/// Records the outcome of an extra backup, which determines only when the next extra one may start.
fn record_extra_outcome<R: Read>(
    cx: &mut Context<'_, '_, R>,
    job: &Job,
    outcome: &JobOutcome,
) -> Outcome<()> {
    let Some(mut schedule) = cx.txn.source_plan(&job.source)? else {
        return Ok(());
    };
    let snapshot = outcome
        .snapshot
        .map(|id| cx.txn.snapshot(id))
        .transpose()?
        .flatten();
    let result = match snapshot.as_ref().filter(|_| outcome.state == JobState::Succeeded) {
        None => ExtraOutcome::Failed,
        Some(snapshot) if snapshot.full_read == 0 => ExtraOutcome::FullRead,
        Some(_) => ExtraOutcome::Increment,
    };
    // A job can finish long after its snapshot, and can be cancelled before it has started.
    let finished_at = snapshot.map_or(cx.now, |snapshot| snapshot.finished_at);
    let started_at = if job.started_at > 0 {
        job.started_at
    } else {
        finished_at
    };
    schedule.extra_run =
        Some((schedule.extra_run.unwrap_or_default()).after(started_at, finished_at, result));
    cx.txn.put(keys::source_plan(&job.source), &schedule)?;
    Ok(())
}

/// Records the outcome of a backup, which determines when the next one starts.
pub(super) fn record_backup_outcome<R: Read>(
    cx: &mut Context<'_, '_, R>,
    job: &Job,
    outcome: &JobOutcome,
) -> Outcome<()> {
    if job.work != JobWork::Backup {
        return Ok(());
    }
    if is_extra_backup(job) {
        return record_extra_outcome(cx, job, outcome);
    }
    if outcome.state != JobState::Cancelled {
        let has_failed = matches!(outcome.state, JobState::Failed | JobState::Interrupted);
        let error = has_failed.then(|| outcome.error.chars().take(ERROR_MAX).collect());
        shortfalls::update(cx, &job.source, |shortfall| shortfall.error = error)?;
    }
    let Some(mut schedule) = cx.txn.source_plan(&job.source)? else {
        return Ok(());
    };
    let is_scheduled = of_job(job).is_some();
    match outcome.state {
        JobState::Succeeded | JobState::Partial => {
            schedule.failures = 0;
            schedule.error.clear();
            // Use the snapshot's time, because a job whose agent or controller went offline finishes long after its
            // snapshot.
            let snapshot = outcome
                .snapshot
                .map(|id| cx.txn.snapshot(id))
                .transpose()?
                .flatten();
            let has_anomaly = snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.anomaly.is_some());
            let is_suspect = update_baselines(cx, &job.source, &mut schedule, &outcome.stats, has_anomaly)?;
            let finished_at = snapshot.map_or(cx.now, |snapshot| snapshot.finished_at);
            // A suspect backup does not count as protection. `saved_at` includes partial backups, and `whole_at` only
            // complete ones.
            if !is_suspect {
                schedule.saved_at = finished_at;
            }
            if outcome.state == JobState::Succeeded && !is_suspect {
                schedule.whole_at = finished_at;
            }
        }
        JobState::Failed | JobState::Interrupted if is_scheduled => {
            (schedule.failures, schedule.failed_at) = (schedule.failures.saturating_add(1), cx.now);
            schedule.error = outcome.error.chars().take(ERROR_MAX).collect();
        }
        // A cancelled run is not retried.
        JobState::Cancelled if is_scheduled => schedule.failures = 0,
        // The failure of an unscheduled run does not affect the schedule.
        _ => return Ok(()),
    }
    cx.txn.put(keys::source_plan(&job.source), &schedule)?;
    Ok(())
}

/// Updates the baselines in `schedule` with a successful backup, and returns whether that backup is suspect.
/// `has_anomaly` is whether the assessment of its snapshot found an anomaly.
fn update_baselines<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &SourceRef,
    schedule: &mut SourcePlan,
    stats: &RunStats,
    has_anomaly: bool,
) -> Outcome<bool> {
    // `schedule.usual` is the usual amount of new data per backup.
    if let Some(anomalies) = cx.txn.shortfall(source)?.anomalies {
        let reference_bytes = anomalies.history.surge_base(stats.bytes);
        schedule.usual.note(cx.now, stats.bytes_new, reference_bytes);
        return Ok(has_anomaly);
    }
    // Below cluster level 3, snapshots are not assessed. Use the older rule, which compares file counts, so that
    // controllers of all versions get the same result.
    let mut baseline = FileCountBaseline {
        files: schedule.files,
        lost_since: schedule.lost_since,
    };
    let is_suspect = baseline.note(cx.now, Some(stats.files));
    (schedule.files, schedule.lost_since) = (baseline.files, baseline.lost_since);
    schedule.usual.note(cx.now, stats.bytes_new, stats.bytes);
    Ok(is_suspect)
}

/// Accepts the unusual changes in a source's recent backups as its real state. Replies with the number of warnings
/// cleared.
pub(super) fn accept<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome {
    let source = cx.existing_source(name)?;
    let (incidents, suspect_since) = anomalies::accept(cx, name)?;
    let losses = shortfalls::update(cx, name, |shortfall| {
        let count = shortfall.losses.len();
        shortfall.items.accept(std::mem::take(&mut shortfall.losses));
        count
    })?;
    let mut cleared = losses as u64 + incidents;
    let Some(mut schedule) = cx.txn.source_plan(name)? else {
        return Ok(Reply::Count(cleared));
    };
    // Clear the warning about a surge of new data.
    cleared += u64::from(schedule.usual.surged_at > 0);
    schedule.usual.surged_at = 0;
    // Record the accepted period in `meant`, and count the latest snapshot as a normal backup.
    if let Some(since) = schedule.lost_since.take().or(suspect_since) {
        cleared += 1;
        schedule.meant = Some((since, cx.now));
        let latest = source.latest.map(|id| cx.txn.snapshot(id)).transpose()?;
        if let Some(latest) = latest.flatten() {
            schedule.files = Some(latest.stats.files);
            schedule.saved_at = schedule.saved_at.max(latest.finished_at);
            if !latest.partial {
                schedule.whole_at = schedule.whole_at.max(latest.finished_at);
            }
        }
    }
    if cleared > 0 {
        cx.txn.put(keys::source_plan(name), &schedule)?;
    }
    Ok(Reply::Count(cleared))
}

pub(super) fn pause_retention<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    cx.txn.put(vec![keys::RETENTION_PAUSE], &cx.now)?;
    Ok(Reply::Done)
}

pub(super) fn resume_retention<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    let was_paused = super::storage::merge::accept(cx)? || cx.txn.retention_paused_at()?.is_some();
    cx.txn.delete(vec![keys::RETENTION_PAUSE]);
    Ok(Reply::Count(was_paused.into()))
}

/// Records the stores' `free` space in bytes, at most once a day.
pub(super) fn record_free_space<R: Read>(cx: &mut Context<'_, '_, R>, free: Option<u64>) -> Outcome {
    let Some(free) = free else { return Ok(Reply::Done) };
    let mut history: FreeSpaceHistory = cx.txn.record(&[keys::ROOM])?.unwrap_or_default();
    let is_new_day = history
        .days
        .last()
        .is_none_or(|(at, _)| cx.now.abs_diff(*at) >= DAY_MS);
    if is_new_day {
        history.days.push((cx.now, free));
        let surplus = history.days.len().saturating_sub(FREE_SPACE_HISTORY_DAYS);
        history.days.drain(..surplus);
        cx.txn.put(vec![keys::ROOM], &history)?;
    }
    Ok(Reply::Done)
}

/// Records the alerts that were sent. An alert without channels is resolved, and its record is removed.
pub(super) fn record_sent_alerts<R: Read>(cx: &mut Context<'_, '_, R>, alerts: &[SentAlert]) -> Outcome {
    for alert in alerts.iter().take(SENT_ALERTS_MAX) {
        if alert.channels.is_empty() {
            cx.txn.delete(keys::told(&alert.key));
        } else {
            cx.txn.put(keys::told(&alert.key), alert)?;
        }
    }
    Ok(Reply::Done)
}

pub(super) fn record_scrub<R: Read>(cx: &mut Context<'_, '_, R>, scrub: &Scrub) -> Outcome {
    cx.txn.put(vec![keys::SCRUB], scrub)?;
    Ok(Reply::Done)
}

/// Queues a scheduled test restore.
pub(super) fn queue_test_restore<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    source: &SourceRef,
    agent: Option<&Name>,
    snapshot: SnapshotId,
    scheduled_at: UnixMillis,
    recovery: Option<RecoverySpec>,
) -> Outcome {
    let Some(mut schedule) = cx.txn.source_plan(source)? else {
        return refuse::not_found(format!("source {source} has no policy"));
    };
    // `tested` is the scheduled time of the last test restore.
    if schedule.tested >= scheduled_at {
        return refuse::conflict(format!("that test restore of {source} has already started"));
    }
    let work = JobWork::TestRestore(TestRestoreSpec { snapshot, recovery });
    let Reply::Job(mut job) = jobs::create(cx, id, &work, source, agent.unwrap_or(&source.agent))? else {
        return refuse::internal("unexpected reply when creating a job");
    };
    schedule.tested = scheduled_at;
    job.requested_by = format!("{REQUESTED_BY_PREFIX}{}", schedule.policy);
    cx.txn.put(keys::source_plan(source), &schedule)?;
    cx.txn.put(keys::job(id), &*job)?;
    Ok(Reply::Job(job))
}
