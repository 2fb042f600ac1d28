//! The job state machine. Each attempt of a job can be started only once, and every job reaches a final state.
//!
//! A job is *queued*, then *offered* to its agent, and is *running* once the agent has started it. It is *lost* if the
//! agent stops running it without reporting an outcome. An interrupted backup is queued again as a new *attempt*.

mod cluster_restores;
pub(super) mod clusters;
pub(super) mod history;
pub(super) mod test_restores;

use super::{
    Context, Outcome, groups::turns, journal::streams, policies, refuse, sessions, storage::replicas,
};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    model::{Action, Job, JobOutcome, JobState, JobWork, Purpose, SessionState, SnapshotState},
    query::Queries,
};
use holdfast_core::{ErrorKind, JobId, Name, SourceRef};
use holdfast_job::undo::Undo;

/// Maximum number of attempts of a backup that keeps being interrupted. With the retry delays, the attempts span more
/// than an hour. No attempt is used while the agent is disconnected.
const ATTEMPTS_MAX: u32 = 12;
/// Initial retry delay, doubled after each attempt. The first retry has no delay, because most interruptions are over
/// when the agent reconnects.
const RETRY_DELAY_MILLIS: u64 = 5_000;
/// Maximum delay before the next attempt.
const RETRY_DELAY_MAX_MILLIS: u64 = 15 * 60_000;
/// Maximum length of the error stored with a job, in characters.
const ERROR_MAX: usize = 2000;
/// Maximum number of findings stored with a job. It exceeds what a check can find, and bounds the job's record.
const FINDINGS_MAX: usize = 16;
/// Maximum number of recovery plan steps that one preflight check examines.
const PREFLIGHT_STEPS_MAX: usize = 1024;
/// Maximum number of paths in one restore.
const RESTORE_PATHS_MAX: usize = 1000;
/// Maximum length of a restore path or pattern in bytes, equal to `PATH_MAX`. The agent matches the patterns against
/// every name.
const RESTORE_PATH_MAX: usize = 4096;

/// Validates a new job and queues it for `agent`.
pub(super) fn create<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    work: &JobWork,
    source_name: &SourceRef,
    agent: &Name,
) -> Outcome {
    if cx.txn.job(id)?.is_some() {
        return refuse::conflict(format!("job {id} already exists"));
    }
    cx.existing_agent(agent)?;
    check_work(cx, work, source_name, agent)?;
    if *work == JobWork::Backup {
        let mut source = cx.existing_source(source_name)?;
        sessions::check_serves(&source, agent)?;
        streams::check_backup(&source)?;
        // A source has at most one unfinished backup.
        if let Some(job) = source.active_job {
            let is_scheduled = |job: &Job| {
                policies::of_job(job).is_some()
                    || (source.is_followed() && job.purpose() == Purpose::Automatic)
            };
            if let Some(scheduled) = cx.txn.job(job)?.filter(is_scheduled) {
                return take_over_scheduled(cx, scheduled);
            }
            return refuse::conflict(format!(
                "source {source_name} has an unfinished job {job}; wait, or run: holdfastctl job cancel \
                 {job}"
            ));
        }
        if let Some(system_id) = clusters::system_id_of(&source) {
            clusters::check_no_other_backup(cx, system_id, id)?;
        }
        source.active_job = Some(id);
        cx.txn.put(keys::source(source_name), &source)?;
    }
    let job = Job {
        id,
        work: work.clone(),
        source: source_name.clone(),
        agent: agent.clone(),
        state: JobState::Queued,
        attempt: 1,
        created_at: cx.now,
        not_before: 0,
        started_at: 0,
        finished_at: 0,
        outcome: None,
        session: None,
        requested_by: cx.proposal.requester(),
        trace: cx.proposal.trace.chars().take(128).collect(),
        label: None,
    };
    cx.txn.put(keys::job_active(agent, id), &id)?;
    save(cx, job)
}

/// Labels the job that [`create`] has returned. That may be a scheduled backup which the request has taken over.
pub(super) fn label<R: Read>(cx: &mut Context<'_, '_, R>, created: Reply, name: Option<Name>) -> Outcome {
    match created {
        Reply::Job(job) if name.is_some() => save(cx, Job { label: name, ..*job }),
        reply => Ok(reply),
    }
}

/// Validates the parameters of a new job. Backups are validated by `create` instead.
fn check_work<R: Read>(
    cx: &mut Context<'_, '_, R>,
    work: &JobWork,
    source_name: &SourceRef,
    agent: &Name,
) -> Outcome<()> {
    match work {
        JobWork::Backup => {}
        JobWork::Check => {
            let source = cx.existing_source(source_name)?;
            if source.files.is_some() {
                return refuse::invalid(format!(
                    "source {source_name} is a file source, which has no server to check"
                ));
            }
            sessions::check_serves(&source, agent)?;
        }
        JobWork::DrillRestore(spec) => cluster_restores::check_visible(cx, source_name, spec.snapshot)?,
        JobWork::Undo(Undo::Files { deletion, .. }) => {
            cluster_restores::check_visible(cx, source_name, deletion.snapshots[0])?;
        }
        JobWork::DrillCleanup(_) | JobWork::Undo(_) => {}
        JobWork::TestRestore(spec) if spec.recovery.is_none() => {
            cluster_restores::check_visible(cx, source_name, spec.snapshot)?;
        }
        JobWork::TestRestore(spec) => {
            cluster_restores::check_backup(cx, source_name, spec.snapshot, spec.recovery.as_ref())?;
        }
        JobWork::Action(spec) => match &spec.action {
            Action::BuildStandby { snapshot, .. } => {
                cluster_restores::check_backup(cx, source_name, *snapshot, None)?;
            }
            Action::Preflight { steps } if steps.len() > PREFLIGHT_STEPS_MAX => {
                return refuse::too_large(format!(
                    "at most {PREFLIGHT_STEPS_MAX} jobs of a plan can be checked on one agent"
                ));
            }
            _ => {}
        },
        JobWork::RestoreCluster(spec) => cluster_restores::check(cx, source_name, spec)?,
        JobWork::RestoreSource(spec) => {
            cluster_restores::check_visible(cx, source_name, spec.snapshot)?;
        }
        JobWork::Restore(spec) => {
            let is_visible = cx
                .txn
                .snapshot(spec.snapshot)?
                .is_some_and(|snapshot| snapshot.state == SnapshotState::Visible);
            if !is_visible {
                return refuse::not_found(format!("there is no snapshot {} to restore", spec.snapshot));
            }
            if spec.paths.len() > RESTORE_PATHS_MAX {
                return refuse::too_large(format!("a restore can specify at most {RESTORE_PATHS_MAX} paths"));
            }
            let mut paths = spec.paths.iter().chain([&spec.target]);
            if paths.any(|path| path.len() > RESTORE_PATH_MAX) {
                return refuse::too_large(format!("a restore path must not exceed {RESTORE_PATH_MAX} bytes"));
            }
        }
    }
    Ok(())
}

/// Handles a manual backup request while a scheduled backup is unfinished. If that job has not started, the requester
/// takes it over. A running job is refused, because it may have read files before the requester changed them.
fn take_over_scheduled<R: Read>(cx: &mut Context<'_, '_, R>, mut scheduled: Job) -> Outcome {
    let is_running = scheduled.state == JobState::Running;
    if is_running || !cx.proposal.actor.is_client() {
        return refuse::conflict(format!(
            "a scheduled backup of {} is running and may have read files before they changed; try again when \
             job {} has finished",
            scheduled.source, scheduled.id
        ));
    }
    scheduled.requested_by = cx.proposal.requester();
    save(cx, scheduled)
}

/// Moves a backup that has not started to another agent that serves its source.
pub(super) fn move_to<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    attempt: u32,
    agent: &Name,
) -> Outcome {
    let mut job = find_attempt(cx, id, attempt)?;
    let is_waiting = job.work == JobWork::Backup && matches!(job.state, JobState::Queued | JobState::Offered);
    let is_member = cx
        .txn
        .source(&job.source)?
        .is_some_and(|source| source.is_served_by(agent));
    if !is_waiting || !is_member || cx.txn.agent(agent)?.is_none() {
        return refuse::conflict(format!(
            "job {id} is {} on agent {} and cannot move to {agent}",
            job.state.as_str(),
            job.agent
        ));
    }
    cx.txn.delete(keys::job_active(&job.agent, id));
    cx.txn.put(keys::job_active(agent, id), &id)?;
    // A new attempt invalidates any offer that the previous agent still holds.
    job.attempt = job.attempt.saturating_add(1);
    (job.agent, job.state, job.not_before) = (agent.clone(), JobState::Queued, 0);
    save(cx, job)
}

/// Marks a queued job as offered to its agent.
pub(super) fn offer<R: Read>(cx: &mut Context<'_, '_, R>, id: JobId, attempt: u32) -> Outcome {
    let mut job = find_attempt(cx, id, attempt)?;
    if job.state == JobState::Queued {
        job.state = JobState::Offered;
    }
    save(cx, job)
}

pub(super) fn start<R: Read>(cx: &mut Context<'_, '_, R>, id: JobId, attempt: u32) -> Outcome {
    let mut job = find_attempt(cx, id, attempt)?;
    if !matches!(job.state, JobState::Queued | JobState::Offered) {
        return refuse::conflict(format!(
            "attempt {attempt} of job {id} is already {}",
            job.state.as_str()
        ));
    }
    job.state = JobState::Running;
    job.started_at = cx.now;
    save(cx, job)
}

/// Records the outcome that the agent reports for an attempt. An interrupted backup is retried.
pub(super) fn finish<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: JobId,
    attempt: u32,
    outcome: &JobOutcome,
) -> Outcome {
    let job = find_attempt(cx, id, attempt)?;
    if job.state.is_over() {
        // Only the first report counts. An agent that did not receive the reply reports again.
        return Ok(Reply::Job(Box::new(job)));
    }
    if !outcome.state.is_over() {
        return refuse::invalid("a job cannot finish in a non-final state");
    }
    // Limit the size of the report, and keep only the results that apply to this kind of job.
    let mut outcome = JobOutcome {
        error: outcome.error.chars().take(ERROR_MAX).collect(),
        findings: outcome.findings.iter().take(FINDINGS_MAX).cloned().collect(),
        test: match job.work {
            JobWork::TestRestore(_) | JobWork::DrillRestore(_) => outcome.test.clone(),
            _ => None,
        },
        cluster: match job.work {
            JobWork::Action(_) | JobWork::DrillRestore(_) | JobWork::RestoreCluster(_) => {
                outcome.cluster.clone()
            }
            _ => None,
        },
        ..outcome.clone()
    };
    if job.work == JobWork::Backup {
        let reports_success = matches!(outcome.state, JobState::Succeeded | JobState::Partial);
        match committed_outcome(cx, &job)? {
            // The committed snapshot takes precedence over the outcome that the agent reports.
            Some(mut committed) => {
                // The agent reports a failure after the commit, so copies that the policy requires may be unconfirmed.
                if !reports_success {
                    committed = replicas::unacknowledged_outcome(
                        cx,
                        &job,
                        committed,
                        JobState::Failed,
                        &outcome.error,
                    )?;
                }
                outcome = JobOutcome {
                    limits: outcome.limits,
                    findings: outcome.findings,
                    ..committed
                }
            }
            None if reports_success => {
                outcome.state = JobState::Failed;
                outcome.error_kind = Some(ErrorKind::Internal);
                "the agent reports success, but no snapshot was committed".clone_into(&mut outcome.error);
                outcome.snapshot = None;
            }
            None => outcome.snapshot = None,
        }
        if outcome.state == JobState::Failed && outcome.error_kind.is_some_and(is_interruption) {
            return retry_backup(cx, job, &outcome.error);
        }
    }
    end(cx, job, outcome, "its job ended")
}

/// Handles a job that its agent is no longer running. An offered job is requeued, a running backup is retried, and
/// other running jobs end as interrupted.
pub(super) fn lose<R: Read>(cx: &mut Context<'_, '_, R>, id: JobId, attempt: u32, reason: &str) -> Outcome {
    let mut job = find_attempt(cx, id, attempt)?;
    match job.state {
        JobState::Queued => return Ok(Reply::Job(Box::new(job))),
        JobState::Offered => {
            job.state = JobState::Queued;
            return save(cx, job);
        }
        JobState::Running => {}
        final_state => {
            return refuse::conflict(format!("job {id} is already {}", final_state.as_str()));
        }
    }
    if let Some(committed) = committed_outcome(cx, &job)? {
        let error: String = reason.chars().take(ERROR_MAX).collect();
        let committed = replicas::unacknowledged_outcome(cx, &job, committed, JobState::Failed, &error)?;
        return end(cx, job, committed, reason);
    }
    let reason: String = reason.chars().take(ERROR_MAX).collect();
    match job.work {
        JobWork::Backup => retry_backup(cx, job, &reason),
        JobWork::Check
        | JobWork::Action(_)
        | JobWork::TestRestore(_)
        | JobWork::DrillRestore(_)
        | JobWork::DrillCleanup(_)
        | JobWork::Undo(_)
        | JobWork::RestoreSource(_) => {
            let outcome = JobOutcome::of_error(JobState::Interrupted, ErrorKind::Interrupted, reason.clone());
            end(cx, job, outcome, &reason)
        }
        JobWork::Restore(_) | JobWork::RestoreCluster(_) => {
            let text = format!(
                "{reason}; what was restored so far is in the target, start it again with --in-place"
            );
            end(
                cx,
                job,
                JobOutcome::of_error(JobState::Interrupted, ErrorKind::Interrupted, text),
                &reason,
            )
        }
    }
}

/// Whether the error is unrelated to the source itself, so that another attempt may succeed.
fn is_interruption(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Fenced | ErrorKind::Interrupted)
}

/// Requeues a backup with a delay, or fails it after `ATTEMPTS_MAX` attempts.
fn retry_backup<R: Read>(cx: &mut Context<'_, '_, R>, mut job: Job, reason: &str) -> Outcome {
    if job.attempt >= ATTEMPTS_MAX {
        let text = format!("interrupted {ATTEMPTS_MAX} times, last: {reason}");
        return end(
            cx,
            job,
            JobOutcome::of_error(JobState::Failed, ErrorKind::Unavailable, text),
            reason,
        );
    }
    end_session(cx, &job, reason)?;
    let delay = match job.attempt {
        1 => 0,
        attempt => RETRY_DELAY_MAX_MILLIS.min(RETRY_DELAY_MILLIS << (attempt - 2)),
    };
    job.state = JobState::Queued;
    job.attempt += 1;
    job.not_before = cx.now + delay;
    job.started_at = 0;
    job.session = None;
    save(cx, job)
}

pub(super) fn cancel<R: Read>(cx: &mut Context<'_, '_, R>, id: JobId) -> Outcome {
    let job = cx.existing_job(id)?;
    if job.state.is_over() {
        return refuse::conflict(format!("job {id} has already finished: {}", job.state.as_str()));
    }
    if let Some(committed) = committed_outcome(cx, &job)? {
        let committed = replicas::unacknowledged_outcome(
            cx,
            &job,
            committed,
            JobState::Cancelled,
            "the job was cancelled",
        )?;
        return end(cx, job, committed, "its snapshot is visible");
    }
    let text = format!("cancelled by {}", cx.proposal.requester());
    end(
        cx,
        job,
        JobOutcome::of_error(JobState::Cancelled, ErrorKind::Interrupted, text.clone()),
        &text,
    )
}

/// Returns the outcome of a backup whose session has committed a snapshot, and `None` otherwise.
fn committed_outcome<R: Read>(cx: &Context<'_, '_, R>, job: &Job) -> Outcome<Option<JobOutcome>> {
    let Some(session_id) = job.session else {
        return Ok(None);
    };
    let Some(session) = cx.txn.session(session_id)? else {
        return Ok(None);
    };
    if session.state != SessionState::Committed {
        return Ok(None);
    }
    let Some(snapshot) = cx.txn.snapshot(session.snapshot)? else {
        return Ok(None);
    };
    Ok(Some(JobOutcome {
        state: if snapshot.partial {
            JobState::Partial
        } else {
            JobState::Succeeded
        },
        error_kind: snapshot.partial.then_some(ErrorKind::Partial),
        error: if snapshot.partial {
            format!("{} things could not be read", snapshot.stats.unreadable)
        } else {
            String::new()
        },
        snapshot: Some(snapshot.id),
        stats: snapshot.stats,
        limits: None,
        findings: Vec::new(),
        test: None,
        cluster: None,
    }))
}

/// Returns the job, and refuses if `attempt` is not its current attempt.
fn find_attempt<R: Read>(cx: &Context<'_, '_, R>, id: JobId, attempt: u32) -> Outcome<Job> {
    let job = cx.existing_job(id)?;
    if job.attempt != attempt {
        return refuse::conflict(format!("job {id} is at attempt {}, not {attempt}", job.attempt));
    }
    Ok(job)
}

fn save<R: Read>(cx: &mut Context<'_, '_, R>, job: Job) -> Outcome {
    cx.txn.put(keys::job(job.id), &job)?;
    Ok(Reply::Job(Box::new(job)))
}

/// Closes the job's session, if it is still open.
fn end_session<R: Read>(cx: &mut Context<'_, '_, R>, job: &Job, reason: &str) -> Outcome<()> {
    if let Some(session_id) = job.session
        && let Some(session) = cx.txn.session(session_id)?
        && session.state == SessionState::Open
    {
        sessions::end(cx, session, SessionState::Closed, reason)?;
    }
    Ok(())
}

/// Gives the job its final state, closes its session with `reason`, and updates the records that depend on the job.
fn end<R: Read>(cx: &mut Context<'_, '_, R>, mut job: Job, mut outcome: JobOutcome, reason: &str) -> Outcome {
    if job.work == JobWork::Backup {
        super::snapshots::anomalies::add_finding(cx, &mut outcome)?;
    }
    end_session(cx, &job, reason)?;
    cx.txn.delete(keys::job_active(&job.agent, job.id));
    if let Some(mut source) = cx.txn.source(&job.source)?
        && source.active_job == Some(job.id)
    {
        source.active_job = None;
        cx.txn.put(keys::source(&job.source), &source)?;
    }
    test_restores::record_verdict(cx, &job, &outcome)?;
    policies::record_backup_outcome(cx, &job, &outcome)?;
    turns::record_job_outcome(cx, &job, &outcome)?;
    job.state = outcome.state;
    job.finished_at = cx.now;
    job.outcome = Some(outcome);
    if cx.proposal.audits_outcomes {
        super::access::audit::record_outcome(cx.txn, cx.now, &job)?;
    }
    save(cx, job)
}
