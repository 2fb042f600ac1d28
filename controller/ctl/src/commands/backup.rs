//! `backup run`: starts a backup of a source and optionally waits for it.

pub(crate) mod check;
pub(crate) mod create;
pub(crate) mod group;
pub(crate) mod job;
pub(crate) mod journal;
pub(crate) mod pause;
pub(crate) mod retention;
mod run_notes;
pub(crate) mod snapshot;

use crate::{
    cluster::{Cluster, Control, job_id, request_id, wire_source},
    output::Format,
};
use holdfast_core::{ErrorKind, JobId, Name, Result, SourceRef, message};
use holdfast_net::status::from_status;
use holdfast_proto::{job_state, v1};

/// The source to back up, with the agent and the label if they were specified.
pub(crate) struct BackupTarget {
    pub source: SourceRef,
    pub agent: Option<Name>,
    pub label: Option<Name>,
}

/// Returns the running scheduled backup of the source, if there is one.
async fn running_scheduled_backup(cluster: &Cluster, source: &SourceRef) -> Result<Option<JobId>> {
    let request = v1::ListRequest {
        after: String::new(),
        limit: 0,
    };
    let jobs = cluster
        .control()
        .list_jobs(request)
        .await
        .map_err(from_status)?
        .into_inner()
        .jobs;
    let is_scheduled_backup = |job: &v1::Job| {
        job.state == job_state::RUNNING
            && (job.requested_by.starts_with("policy/")
                || (job.requested_by == "system" && job.kind == "backup"))
            && job.source.as_ref() == Some(&wire_source(source))
    };
    let found = jobs.iter().find(|job| is_scheduled_backup(job));
    found.map(|job| job_id(&job.id)).transpose()
}

pub(crate) async fn run(cluster: &Cluster, target: &BackupTarget, wait: bool, format: Format) -> Result<()> {
    let job = start(cluster, target, wait).await?;
    if wait {
        let finished = job::follow(cluster, job).await?;
        run_notes::print(cluster, &finished).await;
        return job::finish(finished, format);
    }
    job::report_started(job, format)
}

/// Requests a backup. With `wait`, it first waits for a scheduled one that is running.
pub(crate) async fn start(cluster: &Cluster, target: &BackupTarget, wait: bool) -> Result<JobId> {
    let BackupTarget { source, agent, label } = target;
    let request = v1::RunBackupRequest {
        request_id: request_id(),
        source: Some(wire_source(source)),
        agent: agent.as_ref().map_or_else(String::new, ToString::to_string),
        label: label.as_ref().map_or_else(String::new, ToString::to_string),
        on_behalf_of: String::new(),
    };
    let mut has_retried = false;
    let response = loop {
        match cluster.call(Control::run_backup, &request).await {
            Ok(response) => break response,
            // Another backup is running. If it is a scheduled one, it may have read files before their latest change
            // and cannot replace this one. Wait for it, then start a new backup.
            Err(fault) if wait && fault.kind == ErrorKind::Conflict => {
                let Some(running) = running_scheduled_backup(cluster, source).await? else {
                    // The other backup may have finished since the refusal, so retry once.
                    if std::mem::replace(&mut has_retried, true) {
                        return Err(fault);
                    }
                    continue;
                };
                message!(
                    "note: a scheduled backup of {source} is running; this backup starts when it finishes"
                );
                let _ = job::follow(cluster, running).await?;
            }
            Err(fault) => return Err(fault),
        }
    };
    let job = job_id(&response.job)?;
    // Controllers that predate sources with several members do not report the agent.
    if agent.is_none() && !response.agent.is_empty() && response.agent != source.agent.as_str() {
        message!("note: member {} is backing up {source}", response.agent);
    }
    Ok(job)
}
