//! The list of jobs, the page of one job, and cancellation. Pages with unfinished jobs reload themselves.

use crate::{
    cluster::{Cluster, Control, bytes_of, request_id, retry},
    console::{
        http::{failure::Reply, page::Page},
        view::{format, paging::Paged, query},
    },
    rows::JobRow,
};
use axum::{Form, extract::Query};
use futures::future::join_all;
use holdfast_core::{
    Code, JobId, Result,
    fault::{denied, unavailable},
};
use holdfast_job::{
    finding::Finding,
    undo::{Item, Outcome},
};
use holdfast_net::status::from_status;
use holdfast_proto::{job_state, v1};
use minijinja::{Value, context, value::Serde};
use serde::{Deserialize, Serialize};

const PAGE_SIZE: usize = 30;
/// Maximum number of pages of jobs read for the list, which is reloaded every few seconds.
const PAGES_MAX: usize = 5;
/// Maximum number of unfinished jobs shown. Each costs one call for its progress.
const ACTIVE_MAX: usize = 30;
/// The kinds of job that the shared console may cancel. Any other could leave a restore incomplete.
const ROUTINE_KINDS: [&str; 3] = ["backup", "check", "test-restore"];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Text that the source's name must contain.
    q: String,
    /// Whether to list only those finished jobs that had a problem.
    problems: bool,
    /// Whether automatic reloading is turned off.
    paused: bool,
    page: usize,
}

#[derive(Deserialize)]
pub(super) struct Selection {
    id: JobId,
    #[serde(default)]
    paused: bool,
}

#[derive(Serialize)]
struct JobView {
    job: JobRow,
    is_over: bool,
    is_routine: bool,
    trouble: Option<String>,
    /// The run time so far, or in total, in milliseconds.
    duration: Option<u64>,
    progress: Option<Progress>,
}

#[derive(Serialize)]
struct Progress {
    phase: String,
    files: u64,
    bytes: u64,
    /// The estimated total in bytes; 0 if there is no estimate.
    total: u64,
    sent: u64,
}

impl From<JobRow> for JobView {
    fn from(job: JobRow) -> Self {
        let millis = |time: &Option<String>| time.as_deref().and_then(format::millis);
        let end = millis(&job.finished_at).or_else(|| (!job.is_over()).then(format::now));
        Self {
            is_over: job.is_over(),
            is_routine: ROUTINE_KINDS.contains(&job.kind.as_str()),
            trouble: job.trouble(),
            duration: millis(&job.started_at)
                .zip(end)
                .and_then(|(start, end)| end.checked_sub(start)),
            progress: None,
            job,
        }
    }
}

pub(super) async fn list(page: Page, Query(filter): Query<Filter>) -> Reply {
    let cluster = page.cluster();
    // Jobs of all sources (`None`) and of any age (`0`).
    let mut recent = query::recent_jobs(cluster, None, 0, PAGES_MAX).await?;
    let is_selected = query::name_filter(&filter.q);
    recent.jobs.retain(|job| is_selected(&job.source.to_string()));
    let (mut finished, mut active): (Vec<JobRow>, Vec<JobRow>) =
        recent.jobs.into_iter().partition(JobRow::is_over);
    if filter.problems {
        finished.retain(|job| {
            job.state != job_state::SUCCEEDED
                || job.trouble().is_some()
                || job.findings.iter().any(is_problem)
        });
    }
    active.sort_by_key(|job| job.state != job_state::RUNNING);
    let active_total = active.len();
    active.truncate(ACTIVE_MAX);
    let active: Vec<JobView> = join_all(active.into_iter().map(|job| with_progress(cluster, job))).await;
    let values = context! {
        active => Value::from(Serde(active)),
        active_total,
        finished => Value::from(Serde(Paged::of(finished, filter.page, PAGE_SIZE).map(JobView::from))),
        cut_at => recent.cut_at,
        q => filter.q,
        problems => filter.problems,
        paused => filter.paused,
    };
    page.render("jobs.html", values)
}

pub(super) async fn show(page: Page, Query(Selection { id, paused }): Query<Selection>) -> Reply {
    let mut view = retry(|| fetch_job_view(page.cluster(), id)).await?;
    let is_preview = view.job.work != "undo";
    let mut findings = view.job.findings.iter();
    let undo = findings.find_map(|finding| undo_outcome(finding, is_preview));
    view.job.findings.retain(|finding| !is_json(finding));
    // A partial backup's unreadable paths are recorded with its snapshot. If the snapshot has been removed, none are
    // shown.
    let is_partial_backup = view.job.kind == "backup" && view.job.state == job_state::PARTIAL;
    let unreadable_paths = match view.job.snapshot {
        Some(snapshot) if is_partial_backup => page
            .cluster()
            .snapshot(snapshot)
            .await
            .map(|row| row.problems)
            .unwrap_or_default(),
        _ => Vec::new(),
    };
    let values = context! {
        view => Value::from(Serde(view)),
        unread => Value::from(Serde(unreadable_paths)),
        undo => Value::from(Serde(undo)),
        paused,
    };
    page.render("job.html", values)
}

/// Whether the text of a finding is meant for programs.
fn is_json(finding: &Finding) -> bool {
    matches!(
        finding.code(),
        Code::UndoReport | Code::UndoCounts | Code::RestoredSelection
    )
}

/// Whether a finding does more than describe the job's result.
fn is_problem(finding: &Finding) -> bool {
    let is_result = matches!(
        finding.code(),
        Code::Result
            | Code::Plan
            | Code::ExtraPaths
            | Code::Production
            | Code::RecoveryPoint
            | Code::RestoredItem
            | Code::Saved
            | Code::UndoRestored
    );
    !(is_result || finding.is_note() || is_json(finding))
}

/// What an undo changed or would change, if this finding reports it. The report of a search for events does not.
fn undo_outcome(finding: &Finding, is_preview: bool) -> Option<Outcome> {
    match finding.code() {
        Code::UndoReport => serde_json::from_str(&finding.why).ok(),
        Code::UndoCounts => {
            let [restored, already_undone, conflicts] =
                serde_json::from_str::<[u64; 3]>(&finding.why).ok()?;
            let files = Item {
                name: "Files".into(),
                restored,
                already_undone,
                conflicts,
                ..Item::default()
            };
            Some(Outcome {
                items: vec![files],
                is_committed: !is_preview,
                ..Outcome::default()
            })
        }
        _ => None,
    }
}

pub(super) async fn cancel(page: Page, Form(Selection { id, .. }): Form<Selection>) -> Reply {
    let cluster = page.cluster();
    if page.is_shared() && !retry(|| fetch_job_view(cluster, id)).await?.is_routine {
        let refusal = denied("The shared console cancels only backups, checks and test restores.");
        return Err(refusal
            .with_hint(format!("Run `holdfastctl job cancel {id}`."))
            .into());
    }
    let request = v1::CancelJobRequest {
        request_id: request_id(),
        job: bytes_of(id.as_bytes()),
        on_behalf_of: page.on_behalf_of(),
    };
    cluster.call(Control::cancel_job, &request).await?;
    // The job's page shows whether it was cancelled or had already finished.
    page.redirect(&format!("/job?id={id}"))
}

/// Adds the progress of a running job. If it cannot be read, the job is listed without progress.
async fn with_progress(cluster: &Cluster, job: JobRow) -> JobView {
    match job.state.as_str() {
        job_state::RUNNING => fetch_job_view(cluster, job.id)
            .await
            .unwrap_or_else(|_| job.into()),
        _ => job.into(),
    }
}

/// Fetches the job's current state, which is the first message of its stream.
async fn fetch_job_view(cluster: &Cluster, id: JobId) -> Result<JobView> {
    let request = v1::WatchJobRequest {
        job: bytes_of(id.as_bytes()),
    };
    let mut stream = cluster
        .control()
        .watch_job(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let update = stream.message().await.map_err(from_status)?.unwrap_or_default();
    let job = update
        .job
        .ok_or_else(|| unavailable(format!("the controller sent no state for job {id}")))?;
    Ok(JobView {
        progress: Some(Progress {
            phase: update.phase,
            files: update.files_done,
            bytes: update.bytes_done,
            total: update.bytes_total,
            sent: update.bytes_sent,
        }),
        ..JobRow::try_from(job)?.into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::undo::Report;

    fn finding(code: Code, why: &str) -> Finding {
        Finding {
            code: Some(code),
            ..Finding::problem("subject", why, "")
        }
    }

    #[test]
    fn the_result_of_a_job_is_not_a_problem() {
        for code in [
            Code::Result,
            Code::Plan,
            Code::Note,
            Code::Saved,
            Code::UndoReport,
        ] {
            assert!(!is_problem(&finding(code, "")), "{code:?}");
        }
        for code in [Code::Problem, Code::Warning, Code::Anomaly, Code::MetadataRefused] {
            assert!(is_problem(&finding(code, "")), "{code:?}");
        }
    }

    #[test]
    fn both_reports_of_an_undo_are_read() {
        let files = undo_outcome(&finding(Code::UndoCounts, "[5, 1, 2]"), false).unwrap();
        assert_eq!([files.changed(), files.conflicts()], [5, 2]);
        let report = serde_json::to_string(&Report::from(files.clone())).unwrap();
        assert_eq!(
            undo_outcome(&finding(Code::UndoReport, &report), false),
            Some(files)
        );
        assert_eq!(undo_outcome(&finding(Code::UndoReport, "{}"), false), None);
    }
}
