//! The commands `retention plan`, `retention accept` and `retention resume`.

use crate::{
    cluster::{Cluster, Control, request_id, wire_source},
    output::{self, Format, report_as},
    rows::RetentionRow,
};
use holdfast_core::{Result, SourceRef, message};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;

/// Shows the retention decision of the source's policy for each snapshot.
pub(crate) async fn plan(cluster: &Cluster, source: &SourceRef, format: Format) -> Result<()> {
    let request = v1::PlanRetentionRequest {
        source: Some(wire_source(source)),
    };
    let response = cluster
        .control()
        .plan_retention(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let rows = response.snapshots.into_iter().map(RetentionRow::try_from);
    let rows: Vec<RetentionRow> = rows.collect::<Result<_>>()?;
    output::print(&output::rows(&rows, format)?)?;
    if matches!(format, Format::Table | Format::Wide) {
        let to_delete = rows.iter().filter(|row| row.goes).count();
        message!(
            "policy {}: {to_delete} of {} will be deleted automatically; each deletion can be undone for 7 days, or for one day if it is an extra backup",
            response.policy,
            output::count_of(rows.len(), "snapshot")
        );
    }
    Ok(())
}

/// The result of `retention accept`.
#[derive(Serialize)]
struct AcceptResult<'s> {
    source: &'s SourceRef,
    /// Whether the source had an unusual change to accept.
    was_in_doubt: bool,
}

/// Confirms that the unusual change in the source's last backup was intended.
pub(crate) async fn accept(cluster: &Cluster, source: &SourceRef, format: Format) -> Result<()> {
    let request = v1::AcceptChangeRequest {
        request_id: request_id(),
        source: Some(wire_source(source)),
    };
    let response = cluster.call(Control::accept_change, &request).await?;
    let accepted = AcceptResult {
        source,
        was_in_doubt: response.was_in_doubt,
    };
    report_as(&accepted, format, || {
        if accepted.was_in_doubt {
            format!("source {source}: the change in its last backup is accepted\n")
        } else {
            format!("source {source}: there is no unusual change to accept\n")
        }
    })
}

/// Resumes retention, which is paused after a catalog rollback.
pub(crate) async fn resume(cluster: &Cluster, format: Format) -> Result<()> {
    let request = v1::ResumeRetentionRequest {
        request_id: request_id(),
    };
    let was_paused = cluster
        .call(Control::resume_retention, &request)
        .await?
        .was_paused;
    let text = if was_paused {
        "retention resumed\n"
    } else {
        "retention was not paused\n"
    };
    report_as(&serde_json::json!({ "was_paused": was_paused }), format, || {
        text.into()
    })
}
