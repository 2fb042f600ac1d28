//! Recovery plans and runs in their stable JSON form, for the commands and the console.

use crate::{
    cluster::{Cluster, Control, retry},
    output::{self, columns},
};
use holdfast_client::row;
use holdfast_core::{JobId, Name, Result, SnapshotId, SourceRef, fault::unsupported};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use holdfast_recovery::{Finding, Measure, Phase, Run, RunId, RunKind, RunState, StepRun, StepState};
use serde::Serialize;

row! {
    /// A recovery plan and its readiness to run.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct PlanRow {
        pub(crate) name: String,
        /// `ready`, `not-ready` or `unchecked`.
        pub(crate) readiness: String,
        pub(crate) problems: Vec<String>,
        pub(crate) checked_at: Option<String>,
        pub(crate) changed_at: Option<String>,
        pub(crate) last_run_id: Option<String>,
        pub(crate) last_run_state: Option<String>,
        pub(crate) last_run_at: Option<String>,
        pub(crate) document: serde_json::Value = parse(&document)?,
        #[serde(skip)]
        pub(crate) recovered: Vec<v1::RecoveredData>,
    }
    try_from v1::RecoveryPlanInfo { document }
}

/// A run of a recovery plan, with its measured RTO and RPO.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RunReport {
    pub(crate) id: RunId,
    pub(crate) plan: Name,
    pub(crate) kind: RunKind,
    pub(crate) state: RunState,
    pub(crate) phase: Phase,
    pub(crate) reason: String,
    pub(crate) requested_by: String,
    /// The requested recovery time, if any.
    pub(crate) at: Option<String>,
    /// With `consistent`: the time at which the databases stop.
    pub(crate) consistent_point: Option<String>,
    pub(crate) started_at: Option<String>,
    pub(crate) finished_at: Option<String>,
    pub(crate) rto_ms: Option<u64>,
    pub(crate) rto_target_ms: Option<u64>,
    pub(crate) rto_met: Option<bool>,
    pub(crate) rpo_ms: Option<u64>,
    pub(crate) rpo_target_ms: Option<u64>,
    pub(crate) rpo_met: Option<bool>,
    pub(crate) recovery_point: Option<String>,
    pub(crate) contacts: Vec<String>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) steps: Vec<StepReport>,
    #[serde(skip)]
    pub(crate) revision: u64,
}

/// A run in a list.
pub(crate) type RunRow = RunReport;

/// One step of a run.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct StepReport {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: &'static str,
    /// The agents that run the step, separated by commas.
    pub(crate) agent: String,
    pub(crate) description: String,
    pub(crate) phase: Phase,
    /// Steps of the same phase and stage run concurrently.
    pub(crate) stage: usize,
    pub(crate) optional: bool,
    pub(crate) state: StepState,
    /// Whether the run can be resumed only by retrying or skipping this step.
    pub(crate) needs_decision: bool,
    pub(crate) attempts: u32,
    pub(crate) started_at: Option<String>,
    pub(crate) duration_ms: Option<u64>,
    pub(crate) message: String,
    pub(crate) recovery_point: Option<String>,
    pub(crate) snapshots: Vec<UsedSnapshot>,
    pub(crate) jobs: Vec<JobId>,
    pub(crate) progress: Vec<JobProgress>,
    #[serde(skip)]
    pub(crate) is_masked_copy: bool,
}

/// A snapshot that a restore step selected.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct UsedSnapshot {
    pub(crate) source: SourceRef,
    pub(crate) snapshot: SnapshotId,
    pub(crate) recovery_point: Option<String>,
}

row! {
    /// An unfinished job of a step.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct JobProgress {
        pub(crate) agent: String,
        /// Whether the job is still waiting for the agent to accept it.
        pub(crate) is_waiting: bool,
        pub(crate) phase: String,
        pub(crate) files_done: u64,
        pub(crate) bytes_done: u64,
        pub(crate) bytes_total: u64,
    }
    from v1::RecoveryProgress { step: _ }
}

/// Lists all recovery plans.
pub(crate) async fn plans(cluster: &Cluster) -> Result<Vec<PlanRow>> {
    let request = |after| v1::ListRecoveryPlansRequest { after };
    let found = cluster
        .list(Control::list_recovery_plans, request, |page| {
            (page.plans, page.next)
        })
        .await?;
    found.into_iter().map(PlanRow::try_from).collect()
}

/// Lists the runs of one plan, or of all plans, newest first. Runs of every `RunKind` are included.
pub(crate) async fn runs(cluster: &Cluster, plan: Option<&str>) -> Result<Vec<RunRow>> {
    let request = |after| v1::ListRecoveryRunsRequest {
        plan: plan.unwrap_or_default().into(),
        after,
    };
    let found = cluster
        .list(Control::list_recovery_runs, request, |page| {
            (page.runs, page.next)
        })
        .await?;
    let mut rows = found.iter().map(RunReport::of).collect::<Result<Vec<_>>>()?;
    rows.sort_by(|a, b| b.started_at.cmp(&a.started_at));
    Ok(rows)
}

/// Fetches a run. `run` is its ID, or the name of a plan for that plan's current or newest run.
pub(crate) async fn run(cluster: &Cluster, run: &str) -> Result<RunReport> {
    retry(|| next_revision(cluster, run, 0)).await
}

/// Like `run`, but without retries. The controller waits briefly for a revision other than `known_revision`.
pub(crate) async fn next_revision(cluster: &Cluster, run: &str, known_revision: u64) -> Result<RunReport> {
    let request = v1::GetRecoveryRunRequest {
        run: run.into(),
        known_revision,
    };
    let answer = cluster
        .control()
        .get_recovery_run(request)
        .await
        .map_err(from_status)?
        .into_inner();
    RunReport::of(&answer.run.unwrap_or_default())
}

/// Formats a duration for display. It is rounded up, so that a loss is never understated.
pub(crate) fn duration(millis: u64) -> String {
    let (tenths, seconds) = (millis.div_ceil(100), millis.div_ceil(1000));
    match seconds {
        0..60 => format!("{}.{} s", tenths / 10, tenths % 10),
        _ if seconds % 3600 == 0 => format!("{} h", seconds / 3600),
        60..3600 if seconds % 60 == 0 => format!("{} min", seconds / 60),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!(
            "{} h {} min",
            seconds.div_ceil(60) / 60,
            seconds.div_ceil(60) % 60
        ),
    }
}

fn parse<T: serde::de::DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(|error| {
        unsupported(format!("cannot read the controller's record: {error}")).with_hint("upgrade holdfastctl")
    })
}

impl RunReport {
    fn of(wire: &v1::RecoveryRun) -> Result<Self> {
        let run: Run = parse(&wire.record)?;
        let (rto, rpo): (Measure, Measure) = (run.rto(), run.rpo());
        Ok(Self {
            steps: run
                .steps
                .iter()
                .map(|step| StepReport::of(step, &wire.progress))
                .collect(),
            recovery_point: run.recovery_point().and_then(output::time),
            id: run.id,
            plan: run.plan.name,
            kind: run.kind,
            state: run.state,
            phase: run.phase,
            reason: run.reason,
            requested_by: run.requested_by,
            at: run.at.and_then(output::time),
            consistent_point: run.consistent_point.and_then(|point| output::time(point.at)),
            started_at: output::time(run.started_at),
            finished_at: output::time(run.finished_at),
            rto_ms: rto.measured_ms,
            rto_target_ms: rto.target_ms,
            rto_met: rto.is_met(),
            rpo_ms: rpo.measured_ms,
            rpo_target_ms: rpo.target_ms,
            rpo_met: rpo.is_met(),
            contacts: run.plan.contacts,
            findings: run.findings,
            revision: run.revision,
        })
    }

    /// Whether the run executes its steps, as opposed to only checking them.
    pub(crate) fn is_executed(&self) -> bool {
        matches!(self.kind, RunKind::Real | RunKind::Drill)
    }
}

impl StepReport {
    fn of(step: &StepRun, progress: &[v1::RecoveryProgress]) -> Self {
        let (task, operation) = (&step.task, &step.task.operation);
        let agents: Vec<String> = operation.agents().iter().map(ToString::to_string).collect();
        let snapshots = step.points.iter().map(|point| UsedSnapshot {
            source: point.source.clone(),
            snapshot: point.snapshot,
            recovery_point: output::time(point.at),
        });
        let progress = progress
            .iter()
            .filter(|job| job.step == task.name)
            .cloned()
            .map(JobProgress::from);
        Self {
            name: task.name.clone(),
            kind: operation.kind(),
            is_masked_copy: operation.is_masked_copy(),
            agent: agents.join(","),
            description: operation.describe(),
            phase: step.phase,
            stage: task.stage,
            optional: task.optional,
            state: step.state,
            needs_decision: step.needs_decision && step.is_blocking(),
            attempts: step.attempts,
            started_at: output::time(step.started_at),
            duration_ms: step.duration_ms(),
            message: step.message.clone(),
            recovery_point: step.recovery_point.and_then(output::time),
            snapshots: snapshots.collect(),
            jobs: step.jobs.clone(),
            progress: progress.collect(),
        }
    }
}

fn or_dash(text: Option<impl Into<String>>) -> String {
    text.map_or_else(|| "-".into(), Into::into)
}

columns! {
    row: PlanRow, list = "RecoveryPlanList", name = row.name;

    "NAME" => row.name,
    "RPO" => or_dash(row.document["rpo"].as_str()),
    "RTO" => or_dash(row.document["rto"].as_str()),
    "READINESS" => row.readiness,
    "LAST RUN" => or_dash(row.last_run_state.as_deref()),
    "PROBLEM" => or_dash(row.problems.first()),
    wide:
    "CHECKED" => or_dash(row.checked_at.as_deref()),
}

columns! {
    row: RunReport, list = "RecoveryRunList", name = row.id;

    "ID" => row.id,
    "PLAN" => row.plan,
    "KIND" => row.kind.as_str(),
    "STATE" => row.state.as_str(),
    "STARTED" => or_dash(row.started_at.as_deref()),
    "RTO" => or_dash(row.rto_ms.map(duration)),
    "RPO" => or_dash(row.rpo_ms.map(duration)),
    wide:
    "REQUESTED BY" => row.requested_by,
    "REASON" => row.reason,
}

columns! {
    row: StepReport, list = "RecoveryStepList", name = row.name;
    let details = if row.message.is_empty() {
        &row.description
    } else {
        &row.message
    };

    "STEP" => row.name,
    "STATE" => row.state.as_str(),
    "TIME" => or_dash(row.duration_ms.map(duration)),
    "DETAILS" => details,
}

#[cfg(test)]
mod tests {
    use super::duration;

    #[test]
    fn durations_are_rounded_up() {
        let shown = [1, 1201, 59_001, 60_001, 900_000, 3_600_000, 3_600_001].map(duration);
        assert_eq!(
            shown,
            [
                "0.1 s",
                "1.3 s",
                "1 min",
                "1 min 1 s",
                "15 min",
                "1 h",
                "1 h 1 min"
            ]
        );
    }
}
