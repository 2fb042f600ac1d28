//! Offers queued jobs to connected agents, and abandons the attempts of agents that stop responding.

use super::{Hub, admission::held_back};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        apply::is_extra_backup,
        model::{Job, JobOutcome, JobState, JobWork, Purpose},
        query::groups::{Condition, GroupQueries as _},
    },
    error::{Error, Result},
    fleet::Fleet as _,
    raft::Catalog,
    scheduling::{better_agent, waits_for_window},
    wire::{
        wire_action, wire_cluster_restore, wire_files, wire_opaque_spec, wire_postgres, wire_ref,
        wire_restore, wire_source_restore, wire_test_restore,
    },
};
use holdfast_core::{ErrorKind, limits};
use holdfast_net::{host_limits, trace};
use holdfast_proto::{
    protocol,
    v1::{BackupWork, CheckWork, JobOffer, PostgresSpec, SourceSpec, controller_message, job_offer},
};
use holdfast_specs::Settings;
use std::{sync::Arc, time::Duration};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// How often to check for jobs whose agent has stopped responding.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often to repeat offers that were not accepted, because the agent had no free slot or the offer was lost.
const REOFFER_INTERVAL: Duration = Duration::from_secs(5);

/// Offers queued jobs whenever the catalog changes, and repeats unaccepted offers periodically, until `stop` is
/// cancelled.
pub async fn dispatch(catalog: Catalog, hub: Arc<Hub>, stop: CancellationToken) {
    let mut applied = catalog.subscribe();
    let mut reoffer = tokio::time::interval(REOFFER_INTERVAL);
    reoffer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut repeat_offers = false;
    loop {
        applied.borrow_and_update();
        if let Err(error) = offer_queued(&catalog, &hub, repeat_offers).await {
            tracing::warn!(%error, "cannot dispatch queued jobs; will retry");
        }
        repeat_offers = tokio::select! {
            () = stop.cancelled() => return,
            changed = applied.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            _ = reoffer.tick() => true,
        };
    }
}

async fn offer_queued(catalog: &Catalog, hub: &Hub, repeat_offers: bool) -> Result<()> {
    let now = catalog.now();
    let cloned_agents = hub.cloned_agents();
    let active = catalog.view().active_jobs(None)?;
    let held_jobs = held_back(&catalog.view(), &active, now)?;
    for job in active {
        let is_due = match job.state {
            JobState::Queued => job.not_before <= now,
            JobState::Offered => repeat_offers,
            _ => false,
        };
        if is_due && move_backup(catalog, hub, &job).await? {
            continue;
        }
        if is_due
            && !held_jobs.contains(&job.id)
            && hub.is_connected(&job.agent)
            && !cloned_agents.contains(&job.agent)
        {
            offer(catalog, hub, &job).await?;
        }
    }
    Ok(())
}

/// Moves a waiting backup to another agent of its source, if that one is better suited. Returns whether `job` is now
/// out of date.
async fn move_backup(catalog: &Catalog, hub: &Hub, job: &Job) -> Result<bool> {
    let source = catalog.view().source(&job.source)?;
    if job.work != JobWork::Backup {
        return Ok(false);
    }
    let Some(agent) = source
        .as_ref()
        .and_then(|source| better_agent(job, source, hub, catalog.now()))
    else {
        return Ok(false);
    };
    // Do not propose a move to a deleted agent, which can still be connected. The refused entry would wake the
    // dispatcher again.
    if catalog.view().agent(agent)?.is_none() {
        return Ok(false);
    }
    let command = Command::MoveJob {
        job: job.id,
        attempt: job.attempt,
        agent: agent.clone(),
    };
    match catalog.propose(Actor::System, None, command).await {
        Ok(_) | Err(Error::Refused(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Offers one job. The offer is recorded in the catalog first, so that a new leader knows about it.
pub(crate) async fn offer(catalog: &Catalog, hub: &Hub, job: &Job) -> Result<()> {
    if waits_for_window(&catalog.view(), job, catalog.now())? {
        return Ok(());
    }
    let Some(mut body) = build_offer(&catalog.view(), job, catalog.now())? else {
        return Ok(());
    };
    if hub
        .protocol(&job.agent)
        .is_some_and(|number| Some(number) < body.work.as_ref().map(protocol::needed_for))
    {
        return fail_for_outdated_agent(catalog, job).await;
    }
    if let Some(job_offer::Work::Backup(BackupWork { spec: Some(spec), .. })) = &mut body.work
        && may_be_unplanned_base(hub, job)
        && let Ok(Some(settings)) = Settings::read(
            &spec.kind,
            &mut serde_json::Deserializer::from_str(&spec.settings),
        )
        && let Some(adapted) = settings.inner().for_unplanned_base()
    {
        spec.settings = adapted;
    }
    if job.state == JobState::Queued {
        let command = Command::OfferJob {
            job: job.id,
            attempt: job.attempt,
        };
        catalog.propose(Actor::System, None, command).await?;
    }
    if !hub.send(&job.agent, controller_message::Body::Offer(body)) {
        tracing::debug!(job = %job.id, agent = %job.agent, "cannot send the job to the agent");
    }
    Ok(())
}

async fn fail_for_outdated_agent(catalog: &Catalog, job: &Job) -> Result<()> {
    let text = format!("agent {} is too old for this job; upgrade it", job.agent);
    let command = Command::FinishJob {
        job: job.id,
        attempt: job.attempt,
        outcome: JobOutcome::of_error(JobState::Failed, ErrorKind::Unsupported, text),
    };
    catalog.propose(Actor::System, None, command).await.map(drop)
}

/// Whether a backup may have started because its stream needs a base. The catalog does not distinguish such a job from a
/// scheduled one, so this includes all automatic backups of earlier leaders.
fn may_be_unplanned_base(hub: &Hub, job: &Job) -> bool {
    let is_automatic = matches!(
        job.purpose(),
        Purpose::Automatic | Purpose::Scheduled(_) | Purpose::Extra(_)
    );
    hub.is_unplanned_base(&job.source, job.id) || (is_automatic && job.created_at <= hub.created_at)
}

/// Adds the start time of the group's current run to the settings of a source that needs it.
fn with_run_start(view: &CatalogView, job: &Job, mut spec: SourceSpec) -> Result<SourceSpec> {
    let mut settings: serde_json::Value = serde_json::from_str(&spec.settings).unwrap_or_default();
    if let Some(setting) = (holdfast_specs::snapshots(&spec.kind).run_start)(&mut settings)
        && let Some(group) = view.group_of(&job.source)?
        && let Some(newest) = view.find_group_run(&group.spec.name, |_| true)?
        && newest.condition == Condition::Running
        // The first member has no predecessor.
        && newest.run.started_at > 0
    {
        *setting = newest.run.started_at.into();
        spec.settings = settings.to_string();
    }
    Ok(spec)
}

/// Leaves the regular full read to the next scheduled backup, because an extra one runs while the server is busy.
fn without_full_read(job: &Job, mut spec: PostgresSpec) -> PostgresSpec {
    if is_extra_backup(job)
        && let Ok(serde_json::Value::Object(mut options)) = serde_json::from_str(&spec.options)
    {
        options.insert("full_read".into(), "100y".into());
        spec.options = serde_json::Value::Object(options).to_string();
    }
    spec
}

/// Builds the offer message. Returns `None` if the source has been deleted in the meantime.
fn build_offer(view: &CatalogView, job: &Job, now: holdfast_core::UnixMillis) -> Result<Option<JobOffer>> {
    let is_plan_step = matches!(job.purpose(), Purpose::Plan(_));
    let work = match &job.work {
        JobWork::Backup => match view.source(&job.source)? {
            Some(source) => job_offer::Work::Backup(BackupWork {
                files: source.files.as_ref().map(wire_files),
                postgres: (source.postgres.as_ref()).map(|spec| without_full_read(job, wire_postgres(spec))),
                spec: source
                    .spec
                    .as_ref()
                    .map(wire_opaque_spec)
                    .map(|spec| with_run_start(view, job, spec))
                    .transpose()?,
            }),
            None => return Ok(None),
        },
        JobWork::Action(spec) => job_offer::Work::Action(wire_action(view, spec)?),
        JobWork::Restore(spec) => job_offer::Work::Restore(wire_restore(spec)),
        JobWork::RestoreCluster(spec) => {
            job_offer::Work::ClusterRestore(holdfast_proto::v1::ClusterRestoreSpec {
                production: spec.production || is_plan_step,
                ..wire_cluster_restore(spec)
            })
        }
        JobWork::Undo(undo) => job_offer::Work::Undo(super::undo::offer(view, job, undo, now)?),
        JobWork::RestoreSource(spec) => job_offer::Work::SourceRestore(wire_source_restore(spec)),
        JobWork::TestRestore(spec) => {
            let mut work = wire_test_restore(spec);
            work.is_automatic = job.is_automatic_test();
            job_offer::Work::TestRestore(work)
        }
        JobWork::DrillRestore(spec) => job_offer::Work::DrillRestore(crate::wire::wire_drill_restore(spec)),
        JobWork::DrillCleanup(plan) => job_offer::Work::DrillCleanup(plan.to_string()),
        JobWork::Check => match view.source(&job.source)? {
            Some(source) => job_offer::Work::Check(CheckWork {
                postgres: source.postgres.as_ref().map(wire_postgres),
                spec: source.spec.as_ref().map(wire_opaque_spec),
            }),
            None => return Ok(None),
        },
    };
    Ok(Some(JobOffer {
        job: job.id.as_bytes().to_vec().into(),
        attempt: job.attempt,
        source: Some(wire_ref(&job.source)),
        trace_parent: job.trace.clone(),
        work: Some(work),
        may_start_privately: !is_plan_step,
        limits: view
            .source(&job.source)?
            .map(|source| host_limits::to_wire(&source.limits)),
    }))
}

/// Abandons running jobs whose agent has not reported for a full lease period, until `stop` is cancelled.
pub async fn lose_jobs_without_agent(catalog: Catalog, hub: Arc<Hub>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LIVENESS_CHECK_INTERVAL) => {}
        }
        let jobs = match catalog.view().active_jobs(None) {
            Ok(jobs) => jobs,
            Err(error) => {
                tracing::warn!(%error, "cannot read running jobs");
                continue;
            }
        };
        for job in jobs.iter().filter(|job| job.state == JobState::Running) {
            if hub.silence(job.id) > limits::LEASE_TTL {
                abandon_attempt(
                    &catalog,
                    &hub,
                    job,
                    "its agent did not respond before the lease expired",
                )
                .await;
            }
        }
    }
}

/// Records a lost attempt in the job's trace. The controller does this because an agent that was killed exports
/// nothing.
fn trace_lost_attempt(job: &Job, reason: &str) {
    let span = tracing::info_span!(parent: None, "lost-attempt", job = %job.id, attempt = job.attempt);
    trace::set_parent(&span, &job.trace);
    trace::set_attribute(&span, "holdfast.agent", job.agent.to_string());
    trace::set_attribute(&span, "holdfast.source", job.source.to_string());
    trace::set_error(&span, "interrupted", reason);
}

/// Abandons one attempt. A backup is queued again, and a restore ends as interrupted.
pub(crate) async fn abandon_attempt(catalog: &Catalog, hub: &Hub, job: &Job, reason: &str) {
    tracing::warn!(job = %job.id, agent = %job.agent, reason, "a job attempt was lost");
    trace_lost_attempt(job, reason);
    let command = Command::LoseJob {
        job: job.id,
        attempt: job.attempt,
        reason: reason.into(),
    };
    if let Err(error) = catalog.propose(Actor::System, None, command).await {
        tracing::warn!(job = %job.id, %error, "cannot record the lost job attempt; will retry");
    }
    hub.forget(job.id);
}
