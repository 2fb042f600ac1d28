//! Controller calls for recovery drills, shared by the commands and the console.

use crate::cluster::Cluster;
use holdfast_core::{JobId, Result, fault::invalid};
use holdfast_net::{
    drill_report::{Report, Summary},
    retry::across_failover,
    signed_file::Format,
};
use holdfast_proto::v1;

/// Starts a drill and returns the ID of its run.
pub(crate) async fn start(
    cluster: &Cluster,
    plan: &str,
    at: Option<u64>,
    backup: &str,
    agents: Vec<String>,
    consistent: Option<bool>,
) -> Result<String> {
    let request = v1::StartDrillRequest {
        plan: plan.into(),
        agents,
        run: JobId::generate().as_bytes().to_vec().into(),
        // On the wire, 0 selects the newest state, so a requested time of 0 is sent as 1.
        at: at.map_or(0, |at| at.max(1)),
        backup: backup.into(),
        consistent,
    };
    Ok(
        across_failover(|| async { cluster.control().start_drill(request.clone()).await })
            .await?
            .run,
    )
}

/// The finished drills of one plan or of all, newest first.
pub(crate) async fn list(cluster: &Cluster, plan: Option<&str>) -> Result<Vec<Summary>> {
    let request = v1::ListDrillReportsRequest {
        plan: plan.unwrap_or_default().into(),
    };
    let response =
        across_failover(|| async { cluster.control().list_drill_reports(request.clone()).await }).await?;
    let summaries = response.summaries.iter();
    summaries
        .map(|json| serde_json::from_str(json).map_err(invalid))
        .collect()
}

/// Returns the report of a run, or the plan's newest report. Fails with `Conflict` while that drill is running.
pub(crate) async fn report(cluster: &Cluster, plan: &str, run: Option<&str>) -> Result<Report> {
    serde_json::from_slice(&export(cluster, plan, run, Format::Json).await?).map_err(invalid)
}

/// Like `report`, but returns the signed file.
pub(crate) async fn export(
    cluster: &Cluster,
    plan: &str,
    run: Option<&str>,
    format: Format,
) -> Result<Vec<u8>> {
    let request = v1::GetDrillReportRequest {
        plan: plan.into(),
        run: run.unwrap_or_default().into(),
        html: format == Format::Html,
    };
    let response =
        across_failover(|| async { cluster.control().get_drill_report(request.clone()).await }).await?;
    Ok(response.file.into())
}
