//! `job cancel` and `job watch`, and the functions with which other commands wait for their jobs.

use super::run_notes;
use crate::{
    cluster::{Cluster, bytes_of},
    commands::{restore::on_agent, stores::verify::test_restore},
    output::{self, Format, bytes, count_of},
    progress::Progress,
    rows::JobRow,
};
use holdfast_core::{
    Code, ErrorKind, Fault, JobId, Result,
    fault::{conflict, corrupt, invalid, unavailable},
    message,
};
use holdfast_net::status::from_status;
use holdfast_proto::{job_state, v1};
use serde::Serialize;
use std::time::{Duration, Instant};

/// How long the cluster may be unreachable while a job is watched. A controller restart takes only seconds.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a job may wait for its agent before the user is notified.
const QUEUED_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// Delay before the watch stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

#[derive(Serialize)]
struct Cancelled {
    job: JobId,
    state: &'static str,
}

/// Reports the ID of a job that the command does not wait for.
pub(crate) fn report_started(job: JobId, format: Format) -> Result<()> {
    output::report_as(&serde_json::json!({"job": job}), format, || format!("{job}\n"))?;
    if !matches!(format, Format::Json | Format::Yaml) {
        message!("Next: holdfastctl job watch {job}");
    }
    Ok(())
}

pub(crate) async fn cancel(cluster: &Cluster, job: &str, format: Format) -> Result<()> {
    let job = parse_job_id(job)?;
    let response = cluster.cancel_job(job).await?;
    let cancelled = |state, text: String| output::report_as(&Cancelled { job, state }, format, || text);
    match response.state.as_str() {
        job_state::CANCELLED => cancelled("cancelled", format!("job {job}: cancelled\n")),
        state => Err(conflict(format!(
            "job {job} has already committed its snapshot; its state is {state}"
        ))
        .with_hint(format!("holdfastctl describe jobs {job}"))),
    }
}

pub(crate) async fn watch(cluster: &Cluster, job: &str, format: Format) -> Result<()> {
    let finished = follow(cluster, parse_job_id(job)?).await?;
    run_notes::print(cluster, &finished).await;
    match finished.kind.as_str() {
        "test-restore" => test_restore::finish(finished, format),
        "restore" if finished.postgres.is_some() => on_agent::finish(finished, format),
        _ => finish(finished, format),
    }
}

/// Waits for a job to finish and shows its progress, reconnecting if the controller restarts.
pub(crate) async fn follow(cluster: &Cluster, job: JobId) -> Result<JobRow> {
    tokio::select! {
        outcome = follow_with_reconnects(cluster, job) => outcome,
        _ = tokio::signal::ctrl_c() => {
            Err(Fault::new(ErrorKind::Interrupted, format!("stopped waiting; job {job} continues"))
                .with_hint(format!("holdfastctl job watch {job}, or holdfastctl job cancel {job}")))
        }
    }
}

/// Like [`follow`], but Ctrl-C cancels a restore that has not started. It could otherwise replace later work.
pub(crate) async fn follow_restore(cluster: &Cluster, job: JobId) -> Result<JobRow> {
    let interrupted = match follow(cluster, job).await {
        Err(fault) if fault.kind == ErrorKind::Interrupted => fault,
        outcome => return outcome,
    };
    let request = v1::WatchJobRequest {
        job: bytes_of(job.as_bytes()),
    };
    let mut updates = cluster
        .control()
        .watch_job(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let current = updates
        .message()
        .await
        .map_err(from_status)?
        .and_then(|update| update.job);
    if current.is_some_and(|current| current.state != job_state::RUNNING)
        && cluster.cancel_job(job).await?.state == job_state::CANCELLED
    {
        let text = format!("job {job} had not started, and was cancelled");
        return Err(Fault::new(ErrorKind::Interrupted, text));
    }
    Err(interrupted)
}

async fn follow_with_reconnects(cluster: &Cluster, job: JobId) -> Result<JobRow> {
    let progress = Progress::new();
    let mut last_update = Instant::now();
    loop {
        match watch_once(cluster, job, &progress, &mut last_update).await {
            Ok(Some(finished)) => return Ok(finished),
            // The server closed the stream or the connection broke. It may come back.
            Ok(None) => {}
            Err(fault) if fault.kind.is_transient() && last_update.elapsed() < RECONNECT_TIMEOUT => {
                tracing::debug!(%fault, "lost the connection while watching the job");
            }
            Err(fault) => return Err(fault),
        }
        if last_update.elapsed() >= RECONNECT_TIMEOUT {
            return Err(unavailable(format!(
                "no update on job {job} for {} s",
                RECONNECT_TIMEOUT.as_secs()
            ))
            .with_hint(format!("holdfastctl job watch {job}")));
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Reads one watch stream. Returns the job if it finished, or `None` if the stream ended first.
async fn watch_once(
    cluster: &Cluster,
    job: JobId,
    progress: &Progress,
    last_update: &mut Instant,
) -> Result<Option<JobRow>> {
    let request = v1::WatchJobRequest {
        job: bytes_of(job.as_bytes()),
    };
    let mut stream = cluster
        .control()
        .watch_job(request)
        .await
        .map_err(from_status)?
        .into_inner();
    // Set while the job is queued. If no update then arrives within `QUEUED_NOTICE_DELAY`, the user is told which agent
    // the job is waiting for.
    let mut queued_job: Option<JobRow> = None;
    let mut is_checkpoint_reported = false;
    loop {
        let message = match queued_job.take() {
            None => stream.message().await.map_err(from_status)?,
            Some(row) => match tokio::time::timeout(QUEUED_NOTICE_DELAY, stream.message()).await {
                Ok(message) => message.map_err(from_status)?,
                Err(_) if row.attempt > 1 => {
                    message!(
                        "note: the job was interrupted, for example because it yielded to a lock, and attempt {} starts \
                         after a pause; the log of agent {} has the reason. To cancel: holdfastctl job cancel {job}",
                        row.attempt,
                        row.agent
                    );
                    stream.message().await.map_err(from_status)?
                }
                Err(_) => {
                    message!(
                        "note: the job is {} and waiting for agent {}; check that the agent is running and \
                         connected with holdfastctl get agents, or cancel with holdfastctl job cancel {job}",
                        row.state,
                        row.agent
                    );
                    stream.message().await.map_err(from_status)?
                }
            },
        };
        let Some(update) = message else { break };
        let v1::WatchJobResponse {
            job: current,
            phase,
            files_done,
            bytes_done,
            bytes_total,
            bytes_sent: _,
        } = update;
        *last_update = Instant::now();
        let Some(current) = current else { continue };
        let row = JobRow::try_from(current)?;
        if row.id != job {
            let text = format!("requested job {job}, but the controller returned job {}", row.id);
            return Err(corrupt(text));
        }
        if row.is_over() {
            return Ok(Some(row));
        }
        let phase = if phase.is_empty() {
            row.state.as_str()
        } else {
            phase.as_str()
        };
        if phase == "checkpoint" && !is_checkpoint_reported {
            is_checkpoint_reported = true;
            message!(
                "note: the backup is waiting for the server's checkpoint, which can take several minutes; set \
                 `fast_checkpoint: true` in the source to start backups immediately"
            );
        }
        progress.show(phase, files_done, bytes_done, bytes_total);
        if matches!(row.state.as_str(), job_state::QUEUED | job_state::OFFERED) {
            queued_job = Some(row);
        }
    }
    Ok(None)
}

/// Prints a finished job and converts its state into the command's result.
pub(crate) fn finish(job: JobRow, format: Format) -> Result<()> {
    show(&job, format)?;
    outcome(&job)
}

/// Prints a finished job.
pub(crate) fn show(job: &JobRow, format: Format) -> Result<()> {
    for warning in job.limit_warnings() {
        message!("warning: limits: {warning}");
    }
    match format {
        Format::Json | Format::Yaml => output::report(&output::value(job, format)?),
        Format::Name => output::report(&job.snapshot.map(|id| format!("{id}\n")).unwrap_or_default()),
        Format::Table | Format::Wide => {
            if let (Some(snapshot), "backup") = (job.snapshot, job.kind.as_str()) {
                output::report(&format!(
                    "snapshot {snapshot} of {}: {}\n",
                    job.source,
                    bytes(job.stats.bytes)
                ));
            }
            for result in job
                .findings
                .iter()
                .filter(|finding| finding.code() == Code::Result)
            {
                output::report(&format!("{}\n", holdfast_restore::shown(result.why.as_bytes())));
            }
        }
    }
    for note in job
        .findings
        .iter()
        .filter(|finding| finding.is_note() && finding.fix.is_empty())
    {
        message!("note: {}", holdfast_restore::shown(note.why.as_bytes()));
    }
    for anomaly in job
        .findings
        .iter()
        .filter(|finding| finding.code() == Code::Anomaly)
    {
        let text = format!("the snapshot is suspect: {}; {}", anomaly.why, anomaly.fix);
        message!("warning: {}", holdfast_restore::shown(text.as_bytes()));
    }
    Ok(())
}

/// Converts the final state of a job into the result of the command that started it.
pub(crate) fn outcome(job: &JobRow) -> Result<()> {
    let subject = format!("{} of {}", job.kind, job.source);
    let reason = job
        .error
        .clone()
        .unwrap_or_else(|| "no reason was reported".into());
    let id = job.id;
    Err(match job.state.as_str() {
        job_state::SUCCEEDED => match job
            .findings
            .iter()
            .find(|finding| matches!(finding.code(), Code::Warning | Code::Disruption | Code::Gap))
        {
            Some(warning) if job.kind == "backup" => {
                let separator = if warning.fix.is_empty() { "" } else { "; " };
                let text = format!(
                    "{subject} created a snapshot, but {}{separator}{}",
                    warning.why, warning.fix
                );
                Fault::new(ErrorKind::Findings, text)
            }
            _ => return Ok(()),
        },
        job_state::PARTIAL if job.kind == "restore" => {
            Fault::new(ErrorKind::Partial, format!("{subject}: {reason}"))
                .with_hint(format!("holdfastctl describe jobs {id}"))
        }
        job_state::PARTIAL => {
            let describe_command = match job.snapshot {
                Some(snapshot) => format!("holdfastctl describe snapshots {snapshot}"),
                None => format!("holdfastctl describe jobs {id}"),
            };
            let count = job.stats.unreadable;
            Fault::new(
                ErrorKind::Partial,
                format!(
                    "{subject} finished, but {} could not be read",
                    count_of(count, "path")
                ),
            )
            .with_hint(describe_command)
        }
        job_state::FAILED => {
            let kind = job
                .error_kind
                .as_deref()
                .and_then(ErrorKind::from_wire)
                .unwrap_or(ErrorKind::Internal);
            // A failed job must not get the exit code of a partial result.
            let kind = if kind == ErrorKind::Partial {
                ErrorKind::Internal
            } else {
                kind
            };
            Fault::new(kind, format!("{subject} failed: {reason}"))
                .with_hint(format!("holdfastctl describe jobs {id}"))
        }
        state => Fault::new(ErrorKind::Interrupted, format!("{subject} was {state}: {reason}"))
            .with_hint(format!("holdfastctl describe jobs {id}")),
    })
}

fn parse_job_id(text: &str) -> Result<JobId> {
    text.parse().map_err(|e| {
        invalid(format!("{text:?} is not a valid job ID ({e})")).with_hint("holdfastctl get jobs")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(state: &str, error_kind: &str) -> JobRow {
        let job = v1::Job {
            id: vec![1; 16].into(),
            kind: "backup".into(),
            source: Some(v1::SourceRef {
                agent: "web1".into(),
                source: "a".into(),
            }),
            state: state.into(),
            error_kind: error_kind.into(),
            ..v1::Job::default()
        };
        JobRow::try_from(job).unwrap()
    }

    fn outcome_of(state: &str, error_kind: &str) -> Result<()> {
        outcome(&row(state, error_kind))
    }

    #[test]
    fn final_states_map_to_exit_codes() {
        assert!(outcome_of("succeeded", "").is_ok());
        for (state, kind, code) in [
            ("partial", "", 3),
            ("failed", "not-found", 10),
            ("failed", "denied", 12),
            ("failed", "partial", 1),
            ("failed", "nonsense", 1),
            ("cancelled", "", 130),
            ("interrupted", "", 130),
        ] {
            let fault = outcome_of(state, kind).unwrap_err();
            assert_eq!(fault.kind.exit_code(), code, "{state} {kind}");
            assert!(fault.hint.is_some());
        }
        for state in ["queued", "offered", "running"] {
            assert!(!row(state, "").is_over());
        }
    }
}
