//! Calls the implementation of a job's kind of work, in the agent or in a restore process.

use super::{backup, inventory, low_priority};
use crate::{
    actions,
    restore::{by_kind, host, job, service::RestoreService, test_restore, undo},
    step_advice,
};
use holdfast_core::{Code, Fault, Result, SourceRef, fault};
use holdfast_driver_postgres::jobs::{cluster, configuration};
use holdfast_engine::{
    config::drop_in::DEFAULT_CONFIG,
    job_context::{JobContext, failed, or_interruption},
    running::RunningAgent,
    sources::{self, Work},
};
use holdfast_proto::v1::{BackupWork, CheckFinding, JobOffer, JobResult, job_offer};
use holdfast_restore::{RestoreError, shown};
use std::{path::Path, sync::Arc};

/// Runs a job in this process. A backup holds `source_lock` while it runs, and has `service` read the host's inventory.
pub(super) async fn execute(
    context: &Arc<JobContext>,
    offer: &JobOffer,
    source_lock: Arc<tokio::sync::Mutex<()>>,
    service: Option<&RestoreService>,
) -> JobResult {
    let mut result = match dispatch(context, offer, &source_lock, service).await {
        Ok(result) => {
            let stats = result.stats.as_ref();
            tracing::info!(
                state = result.state,
                files = stats.map(|stats| stats.files),
                bytes = stats.map(|stats| stats.bytes),
                bytes_read = stats.map(|stats| stats.bytes_read),
                bytes_stored = stats.map(|stats| stats.bytes_stored),
                unreadable = stats.map(|stats| stats.unreadable),
                "job done"
            );
            result
        }
        Err(error) => {
            tracing::warn!(%error, "job failed");
            let error = if is_plan_step(offer) {
                step_advice::for_step(error)
            } else {
                error
            };
            JobResult {
                stats: Some(context.stats.snapshot()),
                findings: Vec::from_iter(failure_finding(context, &error)),
                ..failed(&error)
            }
        }
    };
    result
        .findings
        .extend(sources::findings(Code::Saved, context.aside.notes()));
    result
}

/// Calls the implementation for the offer's kind of work.
async fn dispatch(
    context: &Arc<JobContext>,
    offer: &JobOffer,
    source_lock: &tokio::sync::Mutex<()>,
    service: Option<&RestoreService>,
) -> Result<JobResult> {
    use job_offer::Work as Kind;
    if let Some(result) = Box::pin(host::run(context, offer, source_of(offer).ok())).await? {
        return Ok(result);
    }
    match &offer.work {
        Some(Kind::Backup(work)) => {
            let (source, work) = (source_of(offer)?, backup_work(work)?);
            let _guard = source_lock.lock().await;
            tracing::info!(%source, "backup started");
            let host = Box::pin(inventory::for_backup(context, &source, service)).await;
            let outcome = backup::run(context, &source, work, host.map(Box::new)).await;
            outcome.map(backup_result).map_err(or_interruption)
        }
        Some(Kind::Restore(spec)) => job::run(context, &source_of(offer)?, spec).await,
        Some(Kind::ClusterRestore(spec)) => {
            let source = source_of(offer)?;
            let is_plan_step = is_plan_step(offer);
            let notes = match is_plan_step {
                true => Box::pin(configuration::prepare(context, &source, spec)).await?,
                false => Vec::new(),
            };
            let mut result = cluster::run(context, &source, spec, is_plan_step).await?;
            result.findings.extend(sources::findings(Code::Note, notes));
            Ok(result)
        }
        Some(Kind::SourceRestore(spec)) => by_kind::run(context, &source_of(offer)?, spec).await,
        Some(Kind::Undo(work)) => Box::pin(undo::run(context, &source_of(offer)?, work)).await,
        Some(Kind::DrillRestore(work)) => test_restore::drill::run(context, &source_of(offer)?, work).await,
        Some(Kind::DrillCleanup(plan)) => test_restore::drill::clean_up(context, plan).await,
        Some(Kind::Action(work)) => actions::run(context, work).await,
        Some(Kind::Check(work)) => backup::check(context, &source_of(offer)?, work).await,
        Some(Kind::TestRestore(work)) if work.is_automatic => {
            let (context, source, work) = (Arc::clone(context), source_of(offer)?, work.clone());
            let test = async move { Box::pin(test_restore::run(&context, &source, &work)).await };
            low_priority::run(test).await
        }
        Some(Kind::TestRestore(work)) => test_restore::run(context, &source_of(offer)?, work).await,
        None => Err(fault::invalid(
            "this agent does not support that kind of job; upgrade it",
        )),
    }
}

fn is_plan_step(offer: &JobOffer) -> bool {
    !offer.may_start_privately
}

fn backup_result(outcome: backup::BackupOutcome) -> JobResult {
    JobResult {
        state: if outcome.partial { "partial" } else { "succeeded" }.into(),
        snapshot: outcome.snapshot.as_bytes().to_vec().into(),
        stats: Some(outcome.stats),
        findings: sources::findings(Code::Disruption, outcome.disruptions)
            .chain(sources::findings(
                Code::Gap,
                outcome.gaps.into_iter().map(|gap| gap.text).collect(),
            ))
            .chain(sources::findings(Code::Warning, outcome.warnings))
            .chain(sources::findings(Code::Note, outcome.notes))
            .collect(),
        ..JobResult::default()
    }
}

fn backup_work(work: &BackupWork) -> Result<Work> {
    let BackupWork {
        files,
        postgres,
        spec,
    } = work.clone();
    Work::from_wire(files, postgres, spec)
}

pub(super) fn source_of(offer: &JobOffer) -> Result<SourceRef> {
    let source = offer.source.clone().unwrap_or_default();
    let parse = |text: &str| text.parse().map_err(fault::invalid);
    Ok(SourceRef {
        agent: parse(&source.agent)?,
        source: parse(&source.source)?,
    })
}

/// Reports the failures for which `holdfastctl` gives its own advice.
fn failure_finding(context: &JobContext, error: &Fault) -> Option<CheckFinding> {
    let (code, subject) = match error.downcast()? {
        RestoreError::NoSuchPath(path) => (Code::NoSuchPath, shown(path)),
        RestoreError::NotAllowed { .. } => {
            let config = RunningAgent::find(&context.config.state_dir).map(|agent| agent.config);
            let config = config.filter(|config| config != Path::new(DEFAULT_CONFIG));
            (
                Code::NotRestoreTarget,
                config.unwrap_or_default().display().to_string(),
            )
        }
        _ => return None,
    };
    Some(CheckFinding::about(code, subject, &error.message))
}
