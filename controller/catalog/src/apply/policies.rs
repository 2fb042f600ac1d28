//! Policies, and the runs that they plan.

use super::{
    Context, Outcome, jobs, refuse,
    snapshots::{anomalies, shortfalls},
};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    model::{
        Job, JobOutcome, JobState, JobWork, PolicyChange, PolicyRecord, RecoverySpec, Room, Scrub, Source,
        SourcePlan, TestRestoreSpec, Told,
    },
    query::{Queries, groups::GroupQueries as _},
};
use holdfast_core::{ErrorKind, JobId, Name, SnapshotId, SourceRef, UnixMillis};
use holdfast_policy::{Known, STANDARD, Usual};

/// Longest document of one policy, in bytes.
const DOCUMENT_MAX: usize = 16 * 1024;
/// Most policies of a cluster. They are read together.
const POLICIES_MAX: usize = 1000;
/// Longest error that is kept with a source, in characters; its job has it whole.
const ERROR_MAX: usize = 300;
/// Most things of one entry that people were told of.
pub const TOLD_MAX: usize = 1000;
/// Days of which the free room is kept.
const ROOM_DAYS: usize = 30;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Who asked for a planned run: this, and the policy's name.
const REQUESTED_BY: &str = "policy/";

pub(super) fn put<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    document: &str,
    time_zone: &str,
) -> Outcome {
    if document.len() > DOCUMENT_MAX {
        return refuse(
            ErrorKind::TooLarge,
            format!("a policy document must not exceed {DOCUMENT_MAX} bytes"),
        );
    }
    let before = cx.txn.policy(name)?;
    let created = before.is_none();
    if created && cx.txn.policies()?.len() >= POLICIES_MAX {
        return refuse(
            ErrorKind::TooLarge,
            format!(
                "the limit of {POLICIES_MAX} policies has been reached; delete unused ones (see `holdfastctl get \
                 policies`)"
            ),
        );
    }
    let changed = before
        .as_ref()
        .is_none_or(|before| before.document != document || before.time_zone != time_zone);
    if changed {
        let is_planned_anew = before.as_ref().is_none_or(|before| {
            before.time_zone != time_zone || schedule_of(&before.document) != schedule_of(document)
        });
        let schedule_at = before.as_ref().map_or(0, |before| before.schedule_at);
        let record = PolicyRecord {
            name: name.clone(),
            document: document.to_owned(),
            time_zone: time_zone.to_owned(),
            created_at: before.map_or(cx.now, |before| before.created_at),
            changed_at: cx.now,
            schedule_at: if is_planned_anew { cx.now } else { schedule_at },
        };
        cx.txn.put(keys::policy(name), &record)?;
    }
    Ok(Reply::Put { created, changed })
}

/// What of a policy's document decides when runs are planned.
fn schedule_of(document: &str) -> [Option<serde_json::Value>; 4] {
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    ["schedule", "run_after", "adaptive", "time_zone"].map(|name| document.get(name).cloned())
}

pub(super) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name) -> Outcome {
    if cx.txn.policy(name)?.is_none() {
        let why = if name.as_str() == STANDARD {
            format!("policy {name} is built in and has not been modified")
        } else {
            format!("there is no policy {name}")
        };
        return refuse(ErrorKind::NotFound, why);
    }
    for mut group in cx.txn.groups()? {
        if group.spec.policy.as_ref() != Some(name) {
            continue;
        }
        if name.as_str() != STANDARD {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "group {} uses policy {name}; first assign another policy",
                    group.spec.name
                ),
            );
        }
        group.changed_at = cx.now;
        cx.txn.put(keys::group(&group.spec.name), &group)?;
    }
    for Source { source, .. } in cx.txn.all(&[keys::SOURCE])? {
        let Some(mut plan) = cx.txn.source_plan(&source)?.filter(|plan| plan.policy == *name) else {
            continue;
        };
        if name.as_str() != STANDARD {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "source {source} uses policy {name}; first assign another policy, or set `policy: none` in \
                     its file"
                ),
            );
        }
        // The built-in policy takes its place, which counts as a new assignment.
        plan.assigned_at = cx.now;
        cx.txn.put(keys::source_plan(&source), &plan)?;
    }
    cx.txn.delete(keys::policy(name));
    Ok(Reply::Done)
}

/// Gives a source what its document says. Returns whether that is something else than before.
pub(super) fn assign<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    change: &PolicyChange,
    is_new: bool,
) -> Outcome<bool> {
    let before = cx.txn.source_plan(source)?;
    let policy = match change {
        PolicyChange::Keep => return Ok(false),
        PolicyChange::Standard if !is_new => return Ok(false),
        PolicyChange::Standard => STANDARD
            .parse::<Name>()
            .or_else(|error| refuse(ErrorKind::Internal, error.to_string()))?,
        PolicyChange::None => {
            // A member of a group inherits the group's policy.
            let Some(inherited) = cx.txn.group_of(source)?.and_then(|group| group.spec.policy) else {
                cx.txn.delete(keys::source_plan(source));
                return Ok(before.is_some());
            };
            inherited
        }
        PolicyChange::Is(name) => name.clone(),
    };
    if before.as_ref().is_some_and(|before| before.policy == policy) {
        return Ok(false);
    }
    if policy.as_str() != STANDARD && cx.txn.policy(&policy)?.is_none() {
        return refuse(
            ErrorKind::NotFound,
            format!(
                "source {source}: there is no policy {policy}; apply the policy first, or see `holdfastctl get \
                 policies`"
            ),
        );
    }
    let plan = SourcePlan {
        policy,
        assigned_at: cx.now,
        planned: cx.now,
        failures: 0,
        failed_at: 0,
        error: String::new(),
        files: before.as_ref().and_then(|before| before.files),
        lost_since: before.as_ref().and_then(|before| before.lost_since),
        meant: before.as_ref().and_then(|before| before.meant),
        usual: before.as_ref().map_or_else(Usual::default, |before| before.usual),
        tested: before.as_ref().map_or(0, |before| before.tested),
        saved_at: before.as_ref().map_or(0, |before| before.saved_at),
        whole_at: before.map_or(0, |before| before.whole_at),
    };
    cx.txn.put(keys::source_plan(source), &plan)?;
    Ok(true)
}

/// Queues a planned run. One winner for each time and try.
pub(super) fn run<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    source: &SourceRef,
    agent: &Name,
    planned: UnixMillis,
) -> Outcome {
    let Some(mut plan) = cx.txn.source_plan(source)? else {
        return refuse(ErrorKind::NotFound, format!("source {source} has no policy"));
    };
    let Reply::Job(mut job) = jobs::create(cx, id, &JobWork::Backup, source, agent)? else {
        return refuse(ErrorKind::Internal, "unexpected reply when creating a job");
    };
    if plan.planned != planned {
        (plan.planned, plan.failures, plan.failed_at) = (planned, 0, 0);
    }
    job.requested_by = format!("{REQUESTED_BY}{}", plan.policy);
    cx.txn.put(keys::source_plan(source), &plan)?;
    cx.txn.put(keys::job(id), &*job)?;
    Ok(Reply::Job(job))
}

/// By whose schedule a job was made.
pub fn of_job(job: &Job) -> Option<Name> {
    job.requested_by.strip_prefix(REQUESTED_BY)?.parse().ok()
}

/// Notes how a backup ended, which decides when the next one begins.
pub(super) fn note_end<R: Read>(cx: &mut Context<'_, '_, R>, job: &Job, outcome: &JobOutcome) -> Outcome<()> {
    if job.work != JobWork::Backup {
        return Ok(());
    }
    if outcome.state != JobState::Cancelled {
        let has_failed = matches!(outcome.state, JobState::Failed | JobState::Interrupted);
        let error = has_failed.then(|| outcome.error.chars().take(ERROR_MAX).collect());
        shortfalls::update(cx, &job.source, |shortfall| shortfall.error = error)?;
    }
    let Some(mut plan) = cx.txn.source_plan(&job.source)? else {
        return Ok(());
    };
    let is_planned = of_job(job).is_some();
    match outcome.state {
        JobState::Succeeded | JobState::Partial => {
            plan.failures = 0;
            plan.error.clear();
            // A job whose agent or controller went away ends long after its snapshot.
            let snapshot = outcome
                .snapshot
                .map(|id| cx.txn.snapshot(id))
                .transpose()?
                .flatten();
            let (new, bytes) = (outcome.stats.bytes_new, outcome.stats.bytes);
            let has_lost = if let Some(assessed) = cx.txn.shortfall(&job.source)?.anomalies {
                plan.usual.note(cx.now, new, assessed.history.surge_base(bytes));
                snapshot
                    .as_ref()
                    .is_some_and(|snapshot| snapshot.anomaly.is_some())
            } else {
                // Below cluster level 3, every member must apply the rule of the earlier version.
                let mut known = Known {
                    files: plan.files,
                    lost_since: plan.lost_since,
                };
                let has_lost = known.note(cx.now, Some(outcome.stats.files));
                (plan.files, plan.lost_since) = (known.files, known.lost_since);
                plan.usual.note(cx.now, new, bytes);
                has_lost
            };
            let at = snapshot.map_or(cx.now, |snapshot| snapshot.finished_at);
            if !has_lost {
                plan.saved_at = at;
            }
            if outcome.state == JobState::Succeeded && !has_lost {
                plan.whole_at = at;
            }
        }
        JobState::Failed | JobState::Interrupted if is_planned => {
            (plan.failures, plan.failed_at) = (plan.failures.saturating_add(1), cx.now);
            plan.error = outcome.error.chars().take(ERROR_MAX).collect();
        }
        // It is not wanted now.
        JobState::Cancelled if is_planned => plan.failures = 0,
        // Of another run, which says nothing of the planned ones.
        _ => return Ok(()),
    }
    cx.txn.put(keys::source_plan(&job.source), &plan)?;
    Ok(())
}

/// Ends the doubts about a source's last backups: what they hold is what there is.
pub(super) fn accept<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome {
    let Some(source) = cx.txn.source(name)? else {
        return refuse(ErrorKind::NotFound, format!("there is no source {name}"));
    };
    let (incidents, suspect_since) = anomalies::accept(cx, name)?;
    let losses = shortfalls::update(cx, name, |shortfall| std::mem::take(&mut shortfall.losses))?;
    let losses = losses.len() as u64 + incidents;
    let Some(mut plan) = cx.txn.source_plan(name)? else {
        return Ok(Reply::Count(losses));
    };
    let mut count = losses + u64::from(plan.usual.surged_at > 0);
    plan.usual.surged_at = 0;
    if let Some(since) = plan.lost_since.take().or(suspect_since) {
        count += 1;
        plan.meant = Some((since, cx.now));
        let latest = source.latest.map(|latest| cx.txn.snapshot(latest)).transpose()?;
        if let Some(latest) = latest.flatten() {
            plan.files = Some(latest.stats.files);
            plan.saved_at = plan.saved_at.max(latest.finished_at);
            if !latest.partial {
                plan.whole_at = plan.whole_at.max(latest.finished_at);
            }
        }
    }
    if count > 0 {
        cx.txn.put(keys::source_plan(name), &plan)?;
    }
    Ok(Reply::Count(count))
}

pub(super) fn pause_retention<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    cx.txn.put(vec![keys::RETENTION_PAUSE], &cx.now)?;
    Ok(Reply::Done)
}

pub(super) fn resume_retention<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    let was_paused = cx.txn.retention_paused_at()?.is_some();
    cx.txn.delete(vec![keys::RETENTION_PAUSE]);
    Ok(Reply::Count(was_paused.into()))
}

/// Notes once a day how much room the stores have.
pub(super) fn tick<R: Read>(cx: &mut Context<'_, '_, R>, free: Option<u64>) -> Outcome {
    let Some(free) = free else { return Ok(Reply::Done) };
    let mut room: Room = cx.txn.record(&[keys::ROOM])?.unwrap_or_default();
    let is_new = room
        .days
        .last()
        .is_none_or(|(at, _)| cx.now.abs_diff(*at) >= DAY_MS);
    if is_new {
        room.days.push((cx.now, free));
        let surplus = room.days.len().saturating_sub(ROOM_DAYS);
        room.days.drain(..surplus);
        cx.txn.put(vec![keys::ROOM], &room)?;
    }
    Ok(Reply::Done)
}

pub(super) fn note_told<R: Read>(cx: &mut Context<'_, '_, R>, told: &[Told]) -> Outcome {
    for told in told.iter().take(TOLD_MAX) {
        if told.channels.is_empty() {
            cx.txn.delete(keys::told(&told.key));
        } else {
            cx.txn.put(keys::told(&told.key), told)?;
        }
    }
    Ok(Reply::Done)
}

pub(super) fn note_scrub<R: Read>(cx: &mut Context<'_, '_, R>, scrub: &Scrub) -> Outcome {
    cx.txn.put(vec![keys::SCRUB], scrub)?;
    Ok(Reply::Done)
}

/// Queues a planned test restore.
pub(super) fn test<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    source: &SourceRef,
    agent: Option<&Name>,
    snapshot: SnapshotId,
    planned: UnixMillis,
    recovery: Option<RecoverySpec>,
) -> Outcome {
    let Some(mut plan) = cx.txn.source_plan(source)? else {
        return refuse(ErrorKind::NotFound, format!("source {source} has no policy"));
    };
    if plan.tested >= planned {
        return refuse(
            ErrorKind::Conflict,
            format!("that test restore of {source} has already started"),
        );
    }
    let work = JobWork::TestRestore(TestRestoreSpec { snapshot, recovery });
    let Reply::Job(mut job) = jobs::create(cx, id, &work, source, agent.unwrap_or(&source.agent))? else {
        return refuse(ErrorKind::Internal, "unexpected reply when creating a job");
    };
    plan.tested = planned;
    job.requested_by = format!("{REQUESTED_BY}{}", plan.policy);
    cx.txn.put(keys::source_plan(source), &plan)?;
    cx.txn.put(keys::job(id), &*job)?;
    Ok(Reply::Job(job))
}
