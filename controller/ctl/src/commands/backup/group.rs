//! Applies, lists, deletes and backs up groups. A *run* is one backup of all sources in a group.

use super::job;
use crate::{
    cluster::{Cluster, Control, request_id},
    output::{self, Format},
    rows::{GroupRow, GroupRunRow},
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, escape,
    fault::{invalid, not_found},
    message,
};
use holdfast_policy::GroupDocument;
use holdfast_proto::{group_run_state, v1};
use std::time::{Duration, Instant};

/// Interval at which a run is polled between its jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the controllers may be unavailable during `--wait`.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of recent runs that `--wait` searches for the run it started.
const RECENT_RUNS: u32 = 16;

/// Creates or updates a group. Returns `(created, changed)`.
pub(crate) async fn put(cluster: &Cluster, document: &GroupDocument) -> Result<(bool, bool)> {
    let request = v1::PutGroupRequest {
        request_id: request_id(),
        document: serde_json::to_string(document).map_err(invalid)?,
    };
    let response = cluster.call(Control::put_group, &request).await?;
    Ok((response.created, response.changed))
}

pub(crate) async fn delete(cluster: &Cluster, name: &Name) -> Result<()> {
    let request = v1::DeleteGroupRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    cluster.call(Control::delete_group, &request).await?;
    Ok(())
}

pub(crate) async fn list(cluster: &Cluster) -> Result<Vec<GroupRow>> {
    let request = |after| v1::ListGroupsRequest { after };
    let found = cluster
        .list(Control::list_groups, request, |page| (page.groups, page.next))
        .await?;
    found.into_iter().map(GroupRow::try_from).collect()
}

/// The runs of one group or of all, newest first.
pub(crate) async fn runs(
    cluster: &Cluster,
    group: Option<&str>,
    include_expired: bool,
) -> Result<Vec<GroupRunRow>> {
    let request = |after| v1::ListGroupRunsRequest {
        group: group.unwrap_or_default().to_owned(),
        after,
        limit: 0,
        include_expired,
        explain_retention: true,
    };
    let found = cluster
        .list(Control::list_group_runs, request, |page| (page.runs, page.next))
        .await?;
    found.into_iter().map(GroupRunRow::try_from).collect()
}

/// `backup run --group`.
pub(crate) async fn back_up(cluster: &Cluster, name: &Name, wait: bool, format: Format) -> Result<()> {
    let request = v1::RunGroupRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    let number = loop {
        match cluster.call(Control::run_group, &request).await {
            Ok(response) => break response.number,
            // Another run is in progress. It may have missed recent changes to the data, so it cannot substitute for
            // the requested one. Wait for it, then start a new run.
            Err(fault) if wait && fault.kind == ErrorKind::Conflict => {
                let Some(other) = recent_runs(cluster, name).await?.into_iter().next() else {
                    return Err(fault);
                };
                message!("note: a run of group {name} is in progress; this one starts when it finishes");
                follow(cluster, name, other.number).await?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(fault) => return Err(fault),
        }
    };
    if !wait {
        let started = serde_json::json!({"group": name, "number": number});
        output::report_as(&started, format, || format!("{name}/{number}\n"))?;
        message!("Next: holdfastctl get group-runs {name}");
        return Ok(());
    }
    let run = follow(cluster, name, number).await?;
    output::report_as(&run, format, || match format {
        Format::Name => format!("{name}/{number}\n"),
        _ => describe(&run),
    })?;
    // The error kind selects the exit code.
    let kind = match run.state.as_str() {
        group_run_state::GOOD => return check_gaps(cluster, &run).await,
        group_run_state::SUSPECT => ErrorKind::Findings,
        group_run_state::CANCELLED => ErrorKind::Interrupted,
        _ if run.members.iter().any(|member| member.snapshot.is_some()) => ErrorKind::Partial,
        _ => ErrorKind::Unavailable,
    };
    Err(Fault::new(kind, escape(&run.summary())).with_hint(format!("holdfastctl describe group-runs {name}")))
}

/// Fails if a snapshot of the run has a gap.
async fn check_gaps(cluster: &Cluster, run: &GroupRunRow) -> Result<()> {
    for id in run.members.iter().filter_map(|member| member.snapshot) {
        let snapshot = cluster.snapshot(id).await?;
        if let Some(gap) = snapshot.gaps.first() {
            let text = format!(
                "backup of {} created a snapshot, but {}",
                snapshot.source,
                escape(&gap.text)
            );
            return Err(Fault::new(ErrorKind::Findings, text)
                .with_hint(format!("holdfastctl describe snapshots {id}")));
        }
    }
    Ok(())
}

fn describe(run: &GroupRunRow) -> String {
    let mut text = String::new();
    for member in &run.members {
        let outcome = match (&member.error, member.snapshot) {
            (Some(error), _) => format!("FAILED: {}", escape(error)),
            (None, Some(snapshot)) => format!("snapshot {snapshot}"),
            (None, None) => "not backed up".into(),
        };
        text.push_str(&format!("{}: {outcome}\n", member.source));
    }
    if run.state == group_run_state::GOOD {
        text.push_str(&format!("{}\n", run.summary()));
    }
    text
}

/// Waits for the end of a run, and shows the progress of its jobs.
async fn follow(cluster: &Cluster, name: &Name, number: u64) -> Result<GroupRunRow> {
    let following = async {
        loop {
            let recent = recent_runs(cluster, name).await?;
            let Some(run) = recent.into_iter().find(|run| run.number == number) else {
                return Err(not_found(format!(
                    "run {number} of group {name} no longer exists"
                )));
            };
            if run.state != group_run_state::RUNNING {
                return Ok(run);
            }
            // Members are backed up in order, so the current one is the first without a result.
            let current = run
                .members
                .iter()
                .find(|member| member.snapshot.is_none() && member.error.is_none());
            if let Some(id) = current.and_then(|member| member.job) {
                job::follow(cluster, id).await?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            let text = format!("stopped waiting; run {number} of group {name} continues");
            Err(Fault::new(ErrorKind::Interrupted, text).with_hint(format!("holdfastctl get group-runs {name}")))
        }
        outcome = following => outcome,
    }
}

/// Returns the newest runs, retrying during a change of leader.
async fn recent_runs(cluster: &Cluster, name: &Name) -> Result<Vec<GroupRunRow>> {
    let request = v1::ListGroupRunsRequest {
        group: name.to_string(),
        limit: RECENT_RUNS,
        include_expired: true,
        ..v1::ListGroupRunsRequest::default()
    };
    let started_at = Instant::now();
    loop {
        match cluster.call(Control::list_group_runs, &request).await {
            Ok(response) => return response.runs.into_iter().map(GroupRunRow::try_from).collect(),
            Err(fault) if fault.kind.is_transient() && started_at.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(fault) => return Err(fault),
        }
    }
}
