//! Finds the undos of deleted files. Each is a job, which shows the undo before the next backup does.

use crate::{
    cluster::{Cluster, Control, wire_source},
    format::short_time,
};
use holdfast_core::{Code, Result, SnapshotId, SourceRef, UnixMillis};
use holdfast_job::event::EventId;
use holdfast_proto::{job_state, v1};
use holdfast_restore::events::{Findings, Undos};

/// Maximum number of pages that are read. They contain the jobs of all sources.
const PAGES_MAX: usize = 100;

/// Adds the undos since the first event of `findings`.
pub(super) async fn add_undos(cluster: &Cluster, source: &SourceRef, findings: &mut Findings) -> Result<()> {
    let Some(since) = findings.events().next().map(|event| event.at) else {
        return Ok(());
    };
    let wanted = Some(wire_source(source));
    let mut request = v1::ListRequest::default();
    let mut undos = Vec::new();
    for number in 1..=PAGES_MAX {
        let page = cluster.call(Control::list_jobs, &request).await?;
        let own = page.jobs.iter().filter(|job| job.source == wanted);
        undos.extend(own.filter_map(marker_of));
        let oldest = page.jobs.last().map_or(UnixMillis::MAX, |job| job.created_at);
        if page.next.is_empty() || oldest < since {
            break;
        }
        if number == PAGES_MAX || findings.query.is_overdue() {
            findings.omit(format!(
                "undos before {}: only the newest jobs are read",
                short_time(oldest)
            ));
            break;
        }
        request.after = page.next;
    }
    // The newest job comes first, and must take precedence.
    undos.reverse();
    findings.listing.add_undos(undos);
    Ok(())
}

/// The marker and the time of a job that has undone a deletion.
fn marker_of(job: &v1::Job) -> Option<(String, UnixMillis)> {
    if job.work != "undo" {
        return None;
    }
    let counts = job
        .findings
        .iter()
        .find(|finding| finding.code() == Code::UndoCounts)?;
    let [restored, _, recreated] = serde_json::from_str::<[u64; 3]>(&counts.why).ok()?;
    let event = EventId::Files(SnapshotId::try_from(&job.snapshot[..]).ok()?);
    let is_complete = job.state == job_state::SUCCEEDED && recreated == 0;
    let marker = Undos::marker_of_result(event, restored, is_complete)?;
    Some((marker, job.finished_at))
}
