//! Shows the progress of a recovery run on standard error, and keeps following it across failovers.

use crate::{
    cluster::Cluster,
    progress::Progress,
    recovery::{self, RunReport, StepReport, duration},
};
use holdfast_core::{ErrorKind, Fault, Result, escape, message};
use holdfast_recovery::StepState;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How long the cluster may be unreachable.
const OUTAGE_MAX: Duration = Duration::from_secs(180);
/// The pause after a failed request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until a run has ended or stopped.
pub(super) async fn follow(cluster: &Cluster, id: &str) -> Result<RunReport> {
    let hint = format!("holdfastctl plan show {id} --follow, or holdfastctl plan stop {id}");
    tokio::select! {
        outcome = poll(cluster, id) => outcome.map_err(|mut fault| {
            fault.message = format!("cannot follow run {id}, which may still be in progress: {}", fault.message);
            fault.with_hint(&hint)
        }),
        _ = tokio::signal::ctrl_c() => {
            Err(Fault::new(ErrorKind::Interrupted, format!("stopped waiting; run {id} continues")).with_hint(&hint))
        }
    }
}

async fn poll(cluster: &Cluster, id: &str) -> Result<RunReport> {
    let (mut display, mut last_response) = (Display::default(), Instant::now());
    loop {
        match recovery::next_revision(cluster, id, display.revision).await {
            Ok(report) => {
                if report.is_executed() {
                    display.update(&report);
                }
                if !report.state.is_active() {
                    return Ok(report);
                }
                (display.revision, last_response) = (report.revision, Instant::now());
            }
            Err(fault) if fault.kind.is_transient() && last_response.elapsed() < OUTAGE_MAX => {
                tracing::debug!(%fault, "lost the connection while following the run");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(fault) => return Err(fault),
        }
    }
}

/// Tracks what has already been printed, so that only changes are shown.
#[derive(Default)]
struct Display {
    /// The revision of the last report; 0 before the first.
    revision: u64,
    /// The state and attempt of each step.
    steps: BTreeMap<String, (StepState, u32)>,
    /// The steps and agents for which a wait was reported.
    waits: BTreeSet<(String, String)>,
    /// The progress line of the running restores.
    progress: Option<Progress>,
}

impl Display {
    fn update(&mut self, report: &RunReport) {
        let mut lines = Vec::new();
        if self.revision == 0 {
            lines.push(format!("run {} of plan {}", report.id, report.plan));
        }
        for step in &report.steps {
            let current = (step.state, step.attempts);
            if self.steps.insert(step.name.clone(), current) != Some(current) {
                lines.extend(transition(report, step));
            } else if report.revision == self.revision {
                // The poll returned without a new revision, so the job has been waiting for a while and its agent is
                // not about to accept it.
                for job in step.progress.iter().filter(|job| job.is_waiting) {
                    if self.waits.insert((step.name.clone(), job.agent.clone())) {
                        lines.push(format!("{}: waiting for agent {}", step.name, job.agent));
                    }
                }
            }
        }
        // Remove the progress line before printing other lines.
        if !lines.is_empty() {
            self.progress = None;
        }
        for line in lines {
            message!("{}", escape(&line));
        }
        let restoring = |step: &&StepReport| step.progress.iter().any(|job| job.bytes_done > 0);
        // `sums` holds the files done, the bytes done and the total bytes.
        let (mut names, mut sums) = (Vec::new(), [0_u64; 3]);
        for step in report.steps.iter().filter(restoring) {
            names.push(step.name.as_str());
            for job in &step.progress {
                for (sum, part) in sums
                    .iter_mut()
                    .zip([job.files_done, job.bytes_done, job.bytes_total])
                {
                    *sum = sum.saturating_add(part);
                }
            }
        }
        if !names.is_empty() {
            let line = self.progress.get_or_insert_with(Progress::new);
            line.show(&escape(&names.join(", ")), sums[0], sums[1], sums[2]);
        }
    }
}

/// Describes the state that a step has just entered; `None` if it has not started.
fn transition(report: &RunReport, step: &StepReport) -> Option<String> {
    let StepReport {
        name,
        description,
        message,
        ..
    } = step;
    Some(match step.state {
        StepState::Pending | StepState::Planned => return None,
        StepState::Skipped => format!("{name}: skipped"),
        StepState::Running => format!("{name}: {description}"),
        StepState::Waiting => {
            format!(
                "{name}: {description} (holdfastctl plan approve {} --step {name})",
                report.plan
            )
        }
        StepState::Succeeded | StepState::Failed | StepState::Interrupted => {
            let (state, time) = (
                step.state.as_str(),
                duration(step.duration_ms.unwrap_or_default()),
            );
            let separator = if message.is_empty() { "" } else { ": " };
            format!("{name}: {state} after {time}{separator}{message}")
        }
    })
}
