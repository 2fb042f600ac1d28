//! Updates a group's run when a member's backup ends or its snapshot is removed.
//!
//! The *members* of a group are sources, and a *run* backs them up one at a time. It is a member's *turn* from the end
//! of the previous member's backup to the end of its own.

use crate::{
    apply::{Context, Outcome},
    keys,
    kv::Read,
    model::{Group, GroupRun, GroupRunState, Job, JobOutcome, JobState},
    query::{Queries as _, groups::GroupQueries as _},
};
use holdfast_core::{Name, SnapshotId};

/// Maximum length of the error stored with a member, in characters. Its job has the full text.
const ERROR_MAX: usize = 300;

/// Records the outcome of a job that a run requested.
pub(crate) fn record_job_outcome<R: Read>(
    cx: &mut Context<'_, '_, R>,
    job: &Job,
    outcome: &JobOutcome,
) -> Outcome<()> {
    let Some(name) = Group::name_in(&job.requested_by) else {
        return Ok(());
    };
    let turn = current(cx, &name)?.filter(|(_, run, index)| run.members[*index].job == Some(job.id));
    let Some((group, mut run, index)) = turn else {
        return Ok(());
    };
    let snapshot = outcome
        .snapshot
        .map(|id| cx.txn.snapshot(id))
        .transpose()?
        .flatten();
    if let Some(snapshot) = &snapshot {
        if run.started_at == 0 {
            run.started_at = snapshot.started_at;
        }
        run.finished_at = snapshot.finished_at;
        run.members[index].snapshot = Some(snapshot.id);
        cx.txn.put(keys::group_snapshot(snapshot.id), &run.id())?;
    }
    if outcome.state != JobState::Succeeded || snapshot.is_none() {
        run.members[index].error = Some(match outcome.error.as_str() {
            "" => "the backup did not succeed".into(),
            error => truncate_error(error),
        });
    }
    if outcome.state == JobState::Cancelled {
        run.state = GroupRunState::Cancelled;
        run.error = truncate_error(&outcome.error);
    }
    end_turn(cx, group, run)
}

/// Unlinks a snapshot from its run when garbage collection removes the snapshot's record. A finished run is deleted
/// with its last snapshot.
pub(crate) fn unlink_snapshot<R: Read>(cx: &mut Context<'_, '_, R>, id: SnapshotId) -> Outcome<()> {
    let Some(run) = cx.txn.run_of_snapshot(id)? else {
        return Ok(());
    };
    cx.txn.delete(keys::group_snapshot(id));
    for other in run.members.iter().filter_map(|member| member.snapshot) {
        if cx.txn.get(&keys::group_snapshot(other))?.is_some() {
            return Ok(());
        }
    }
    if run.state != GroupRunState::Running {
        cx.txn
            .delete(keys::group_run(&run.group, run.number, run.created_at));
    }
    Ok(())
}

/// A group, its run in progress, and the index of the member whose turn it is.
pub(super) fn current<R: Read>(
    cx: &Context<'_, '_, R>,
    name: &Name,
) -> Outcome<Option<(Group, GroupRun, usize)>> {
    let Some(group) = cx.txn.group(name)? else {
        return Ok(None);
    };
    let run = group.active_run.as_ref().map(|id| cx.txn.group_run(id));
    Ok(run.transpose()?.flatten().and_then(|run| {
        let index = run.members.iter().position(|member| !member.has_ended())?;
        Some((group, run, index))
    }))
}

/// Saves a run in which a member's turn has just ended, and finishes the run if that member was the last. A failed
/// member does not stop the others, which may have no other backups.
pub(super) fn end_turn<R: Read>(
    cx: &mut Context<'_, '_, R>,
    mut group: Group,
    mut run: GroupRun,
) -> Outcome<()> {
    run.turn_at = cx.now;
    if run.state == GroupRunState::Running && run.current().is_none() {
        (run.state, run.error) = match failure_reason(&run) {
            Some(error) => (GroupRunState::Failed, error),
            None => (GroupRunState::Good, String::new()),
        };
    }
    if run.state != GroupRunState::Running {
        // Only a scheduled run counts as a failure of the schedule. A good or cancelled scheduled run resets the count,
        // and so does a good manual run.
        let is_scheduled = run.requested_by.is_none();
        if is_scheduled && run.state == GroupRunState::Failed {
            (group.failures, group.failed_at) = (group.failures.saturating_add(1), cx.now);
        } else if is_scheduled || run.state == GroupRunState::Good {
            group.failures = 0;
        }
        (group.active_run, group.last_number) = (None, run.number);
        cx.txn.put(keys::group(&run.group), &group)?;
    }
    save(cx, &run)
}

/// Returns why a finished run has failed: a member failed, or its backups were spread over too long a time. Returns
/// `None` for a good run.
fn failure_reason(run: &GroupRun) -> Option<String> {
    let mut members = run.members.iter();
    let failed = members.find_map(|member| Some(format!("{}: {}", member.source, member.error.as_ref()?)));
    failed.or_else(|| {
        (run.spread_ms() > run.max_spread_ms).then(|| {
            format!(
                "its backups spanned {} s, but max_spread is {} s",
                run.spread_ms().div_ceil(1000),
                run.max_spread_ms / 1000
            )
        })
    })
}

pub(super) fn truncate_error(error: &str) -> String {
    error.chars().take(ERROR_MAX).collect()
}

pub(super) fn save<R: Read>(cx: &mut Context<'_, '_, R>, run: &GroupRun) -> Outcome<()> {
    Ok(cx
        .txn
        .put(keys::group_run(&run.group, run.number, run.created_at), run)?)
}
