//! Starts, advances, expires and imports the runs of groups.
//!
//! A *run* is one backup of all the sources of a group (its *members*), which are backed up in turn.

use super::turns::{self, save};
use crate::{
    apply::{
        Context, Outcome, jobs, refuse,
        snapshots::{self, shortfalls},
    },
    command::Reply,
    keys,
    kv::Read,
    model::{Group, GroupRun, GroupRunRef, GroupRunState, JobState, JobWork, RunMember, Snapshot},
    query::{Queries as _, groups::GroupQueries as _},
    split,
};
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};

/// A run without any snapshot is listed until this many newer runs exist.
const EMPTY_RUNS_KEPT: usize = 50;

/// Returns the group, and refuses if it has a run in progress.
pub(super) fn find_idle_group<R: Read>(cx: &Context<'_, '_, R>, name: &Name) -> Outcome<Group> {
    match cx.txn.group(name)? {
        None => refuse::not_found(format!("there is no group {name}; see `holdfastctl get groups`")),
        Some(Group {
            active_run: Some(run),
            ..
        }) => refuse::conflict(format!(
            "run {} of group {name} is in progress; wait, or cancel its job (see `holdfastctl get jobs`)",
            run.number
        )),
        Some(group) => Ok(group),
    }
}

/// Starts a run, and replies with its number. `scheduled_at` is `None` for a manual run.
pub(super) fn start<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    scheduled_at: Option<UnixMillis>,
) -> Outcome {
    let mut group = find_idle_group(cx, name)?;
    let prefix = keys::group_run_prefix(name);
    let recent = cx.txn.list::<GroupRun>(&prefix, None, 2 * EMPTY_RUNS_KEPT)?.items;
    // Remove old runs that produced no snapshot.
    for old in recent.iter().skip(EMPTY_RUNS_KEPT) {
        if old.members.iter().all(|member| member.snapshot.is_none()) {
            cx.txn.delete(keys::group_run(name, old.number, old.created_at));
        }
    }
    let members = group.spec.members.iter().map(|source| RunMember {
        source: source.clone(),
        job: None,
        snapshot: None,
        error: None,
    });
    let last_number = recent.first().map_or(0, |run| run.number).max(group.last_number);
    // Skip the numbers that a forced failover reserved for the former controllers.
    let last_number = last_number.max(split::numbers_skipped(&*cx.txn)?);
    let run = GroupRun {
        group: name.clone(),
        number: last_number.saturating_add(1),
        created_at: cx.now,
        requested_by: scheduled_at.is_none().then(|| cx.proposal.actor.to_string()),
        max_spread_ms: group.spec.max_spread_ms,
        members: members.collect(),
        state: GroupRunState::Running,
        error: String::new(),
        turn_at: cx.now,
        started_at: 0,
        finished_at: 0,
        is_expired: false,
    };
    // `planned` is the scheduled time of the previous run. Unless this run retries that one, reset the failure count.
    if let Some(scheduled_at) = scheduled_at
        && scheduled_at != group.planned
    {
        (group.planned, group.failures, group.failed_at) = (scheduled_at, 0, 0);
    }
    group.active_run = Some(run.id());
    cx.txn.put(keys::group(name), &group)?;
    save(cx, &run)?;
    Ok(Reply::Count(run.number))
}

/// Queues the backup of the member whose turn it is. The entry that creates the job also records it in the run, so a
/// failover can neither lose nor repeat a member.
pub(super) fn queue<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: &GroupRunRef,
    source: &SourceRef,
    job_id: JobId,
    agent: &Name,
) -> Outcome {
    let (group, mut run, index) = find_turn(cx, id, source)?;
    if run.members[index].job.is_some() {
        return refuse::conflict(format!("the backup of {source} is already queued"));
    }
    let Reply::Job(mut job) = jobs::create(cx, job_id, &JobWork::Backup, source, agent)? else {
        return refuse::internal("unexpected reply when creating a job");
    };
    job.requested_by = group.label();
    cx.txn.put(keys::job(job.id), &*job)?;
    run.members[index].job = Some(job.id);
    save(cx, &run)?;
    Ok(Reply::Job(job))
}

/// Records that the member whose turn it is has failed with `reason`, and moves on to the next member. Refused while
/// its backup is running.
pub(super) fn give_up<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: &GroupRunRef,
    source: &SourceRef,
    reason: &str,
) -> Outcome {
    let (group, mut run, index) = find_turn(cx, id, source)?;
    let job = run.members[index]
        .job
        .map(|job| cx.txn.job(job))
        .transpose()?
        .flatten();
    if job.as_ref().is_some_and(|job| job.state == JobState::Running) {
        return refuse::conflict(format!("the backup of {source} is running"));
    }
    let reason = turns::truncate_error(reason);
    run.members[index].error = Some(reason.clone());
    // End the turn first, so that cancelling the job does not cancel the run.
    turns::end_turn(cx, group, run)?;
    if let Some(job) = job.filter(|job| !job.state.is_over()) {
        jobs::cancel(cx, job.id)?;
    }
    if cx.txn.source(source)?.is_some() {
        shortfalls::update(cx, source, |shortfall| shortfall.error = Some(reason))?;
    }
    Ok(Reply::Done)
}

/// The group, its run in progress and the index of `source` in it, provided that it is that member's turn.
fn find_turn<R: Read>(
    cx: &Context<'_, '_, R>,
    id: &GroupRunRef,
    source: &SourceRef,
) -> Outcome<(Group, GroupRun, usize)> {
    match turns::current(cx, &id.group)? {
        Some((group, run, index)) if run.id() == *id && run.members[index].source == *source => {
            Ok((group, run, index))
        }
        _ => refuse::conflict(format!(
            "run {} of group {} is not waiting for {source}",
            id.number, id.group
        )),
    }
}

/// Expires runs, and replies with their count. One entry deletes all their snapshots, or none.
///
/// The command is refused if the inputs of the retention decision have changed. `settings_times` holds the times at
/// which the group and its policy last changed, and `history_hashes` the hash of each source's snapshot history.
pub(super) fn expire<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    ids: &[GroupRunRef],
    settings_times: (UnixMillis, UnixMillis),
    history_hashes: &[(SourceRef, [u8; 32])],
    undo_ms: u64,
) -> Outcome {
    let stale_message =
        format!("group {name} changed after the retention plan was computed; it will be recomputed");
    let group = cx.txn.group(name)?;
    let current_times = group
        .map(|group| cx.txn.group_settings_times(&group))
        .transpose()?;
    if current_times != Some(settings_times) {
        return refuse::conflict(stale_message);
    }
    let had_good_run = cx.txn.good_group_run(name, None)?.is_some();
    let mut expiring: Vec<Snapshot> = Vec::new();
    for id in ids {
        let run = cx.txn.group_run(id)?;
        let Some(mut run) = run.filter(|run| run.group == *name && run.state != GroupRunState::Running)
        else {
            return refuse::conflict(stale_message);
        };
        run.is_expired = true;
        save(cx, &run)?;
        expiring.extend(cx.txn.inspect_group_run(run)?.snapshots);
    }
    for (source, history_hash) in history_hashes {
        let of_source = expiring.iter().filter(|snapshot| snapshot.source == *source);
        let snapshot_ids: Vec<_> = of_source.map(|snapshot| snapshot.id).collect();
        expiring.retain(|snapshot| snapshot.source != *source);
        snapshots::delete_by_policy(cx, source, &snapshot_ids, history_hash, undo_ms)?;
    }
    // The remaining snapshots belong to a source that the retention decision did not consider.
    if !expiring.is_empty() {
        return refuse::conflict(stale_message);
    }
    if had_good_run && cx.txn.good_group_run(name, None)?.is_none() {
        return refuse::conflict(format!(
            "retention never deletes the last good run of group {name}"
        ));
    }
    Ok(Reply::Count(ids.len() as u64))
}

/// Imports a run from another catalog. Does nothing if the run is already known or none of its snapshots exists here.
pub(super) fn import<R: Read>(cx: &mut Context<'_, '_, R>, run: &GroupRun) -> Outcome {
    let mut run = run.clone();
    let mut present_snapshots = Vec::new();
    for member in &run.members {
        let Some(id) = member.snapshot else { continue };
        if cx.txn.run_of_snapshot(id)?.is_some() {
            return Ok(Reply::Done);
        }
        if cx
            .txn
            .snapshot(id)?
            .is_some_and(|found| found.source == member.source)
        {
            present_snapshots.push(id);
        }
    }
    let known_runs = cx.txn.group_runs(&run.group)?;
    if present_snapshots.is_empty() || known_runs.iter().any(|other| other.created_at == run.created_at) {
        return Ok(Reply::Done);
    }
    // Both catalogs may have had runs since they diverged. Adjust the imported run's number so that the order of
    // numbers still matches the order of creation times.
    if let Some(older) = known_runs.iter().find(|other| other.created_at < run.created_at) {
        run.number = run.number.max(older.number);
    }
    if let Some(newer) = known_runs.iter().rfind(|other| other.created_at > run.created_at) {
        run.number = run.number.min(newer.number);
    }
    if run.state == GroupRunState::Running {
        run.state = GroupRunState::Failed;
        "it was in progress when the catalog was copied".clone_into(&mut run.error);
    }
    for id in present_snapshots {
        cx.txn.put(keys::group_snapshot(id), &run.id())?;
    }
    save(cx, &run)?;
    Ok(Reply::Done)
}
