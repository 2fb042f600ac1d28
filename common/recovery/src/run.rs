//! The record of one run of a recovery plan. Times are those of the catalog's clock, and 0 means "not yet".

use crate::{agents::ReplacedAgents, plan::RecoveryPlan, task::Task};
use holdfast_core::{JobId, Name, UnixMillis};
use holdfast_job::stored;
use holdfast_policy::RecoveryPoint;
use serde::{Deserialize, Serialize};

/// Maximum number of findings in a run.
const FINDINGS_MAX: usize = 64;
/// Maximum length of a step's message, or of one part of a finding, in characters.
const MESSAGE_MAX: usize = 600;

/// Identifies a run. The IDs of its jobs are derived from it.
pub type RunId = JobId;

/// Defines an enum whose variants have stable names in JSON.
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)+
        }

        impl $name {
            /// Its name in JSON and on the wire.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }
    };
}

named_enum! {
    /// Why a plan is run.
    RunKind {
        /// A recovery.
        Real = "real",
        /// Shows what a recovery would do, and checks its prerequisites.
        DryRun = "dry-run",
        /// Checks the prerequisites. `status` reports the newest result.
        Check = "check",
        /// A rehearsal against scratch targets.
        Drill = "drill",
    }
}

named_enum! {
    /// The state of a run.
    RunState {
        /// Steps are in progress.
        Running = "running",
        /// Only an approval is outstanding.
        Waiting = "waiting",
        /// A real run needs a person to resume, undo or abandon it.
        Stopped = "stopped",
        /// Every required step succeeded or was skipped by a person.
        Succeeded = "succeeded",
        /// A drill failed, or a check found a problem.
        Failed = "failed",
        /// The undo steps have run.
        Undone = "undone",
        /// A person ended it.
        Abandoned = "abandoned",
    }
}

named_enum! {
    /// Which of a run's two sequences of steps is meant.
    Phase {
        /// The plan's steps.
        Main = "main",
        /// Their undo steps.
        Undo = "undo",
    }
}

named_enum! {
    /// The state of a step.
    StepState {
        /// Not started, or due to be repeated.
        Pending = "pending",
        /// Its jobs exist, or its message is being sent.
        Running = "running",
        /// Waiting for approval.
        Waiting = "waiting",
        /// Complete.
        Succeeded = "succeeded",
        /// It could not start, or it reported an error.
        Failed = "failed",
        /// It started, and its outcome is unknown.
        Interrupted = "interrupted",
        /// Omitted.
        Skipped = "skipped",
        /// Only shown, by a check or a dry run.
        Planned = "planned",
    }
}

impl RunState {
    /// Whether the controller advances the run.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Waiting)
    }

    /// Whether the run has ended. A stopped run has not.
    pub fn is_over(self) -> bool {
        !self.is_active() && self != Self::Stopped
    }
}

/// A problem found in a run. A finding that is not blocking is a warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The step or agent that the finding is about.
    pub subject: String,
    /// What is wrong.
    pub problem: String,
    /// What to do; may be empty.
    pub remedy: String,
    /// Whether it prevents the plan from completing.
    pub is_blocking: bool,
    /// The agent whose preflight check found it; `None` if the controller did.
    pub reported_by: Option<Name>,
}

impl Finding {
    /// Whether the problem is a suspect backup.
    pub fn is_suspicion(&self) -> bool {
        stored::is_suspicion(&self.problem)
    }

    /// Creates a finding that the controller made, as opposed to an agent. Long texts are truncated.
    pub fn new(subject: &str, problem: &str, remedy: &str, is_blocking: bool) -> Self {
        Self {
            subject: truncate_message(subject),
            problem: truncate_message(problem),
            remedy: truncate_message(remedy),
            is_blocking,
            reported_by: None,
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.subject, self.problem)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}

/// A request to stop a run, which takes effect when no step is running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRequest {
    /// The requester, as in audit records.
    pub by: String,
    /// Also cancel commands and restores that have started.
    pub now: bool,
    /// End the run, so that it cannot be resumed.
    pub abandon: bool,
}

/// One step of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRun {
    /// The task that the step executes.
    pub task: Task,
    /// The phase that the step belongs to.
    pub phase: Phase,
    /// The step's state.
    pub state: StepState,
    /// Number of attempts so far.
    pub attempts: u32,
    /// The start of the last attempt.
    pub started_at: UnixMillis,
    /// The end of the last attempt.
    pub finished_at: UnixMillis,
    /// The jobs of the last attempt. For a restore, they include the jobs that succeeded in an earlier attempt.
    pub jobs: Vec<JobId>,
    /// For a restore, the recovery point of each job.
    pub points: Vec<RecoveryPoint>,
    /// The step's result or error.
    pub message: String,
    /// Whether any attempt may have had an effect.
    pub has_run: bool,
    /// Whether the last attempt failed or was interrupted after it may have changed a host. Only a person may then
    /// repeat the step.
    pub needs_decision: bool,
    /// Whether the last attempt exceeded its timeout.
    pub timed_out: bool,
    /// Whether a person allowed the next attempt of a restore to write into a directory that is not empty.
    pub retry_in_place: bool,
    /// Writes that were acknowledged before this time are recovered.
    pub recovery_point: Option<UnixMillis>,
    /// The length of the period whose writes may be lost.
    pub loss_ms: Option<u64>,
}

impl StepRun {
    /// A step that has not started.
    pub fn new(task: Task, phase: Phase) -> Self {
        Self {
            task,
            phase,
            state: StepState::Pending,
            attempts: 0,
            started_at: 0,
            finished_at: 0,
            jobs: Vec::new(),
            points: Vec::new(),
            message: String::new(),
            has_run: false,
            needs_decision: false,
            timed_out: false,
            retry_in_place: false,
            recovery_point: None,
            loss_ms: None,
        }
    }

    /// Replaces the message, truncating it if necessary.
    pub fn set_message(&mut self, message: &str) {
        self.message = truncate_message(message);
    }

    /// Whether it failed or was interrupted.
    pub fn is_unsuccessful(&self) -> bool {
        matches!(self.state, StepState::Failed | StepState::Interrupted)
    }

    /// Whether it keeps the run from continuing.
    pub fn is_blocking(&self) -> bool {
        self.is_unsuccessful() && !self.task.optional
    }

    /// The duration of the last attempt, once it has ended.
    pub fn duration_ms(&self) -> Option<u64> {
        (self.finished_at != 0).then(|| self.finished_at.saturating_sub(self.started_at))
    }
}

/// A measured duration and its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measure {
    /// The measured duration; `None` if it is unknown.
    pub measured_ms: Option<u64>,
    /// The target; `None` if the plan sets none.
    pub target_ms: Option<u64>,
}

impl Measure {
    /// Whether the target was met, if both values are known.
    pub fn is_met(self) -> Option<bool> {
        Some(self.measured_ms? <= self.target_ms?)
    }
}

/// The state that a run with `consistent` restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistentPoint {
    /// The databases have no change after this time.
    pub at: UnixMillis,
    /// The snapshot of each file source, which is complete until `at` or later.
    pub files: Vec<RecoveryPoint>,
}

/// One execution of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The run's ID.
    pub id: RunId,
    /// The index of the catalog entry that started it, which orders a plan's runs.
    pub number: u64,
    /// Increases with every change. An update that was computed from an older revision is discarded.
    pub revision: u64,
    /// The plan as it was when the run started.
    pub plan: RecoveryPlan,
    /// The agents that `--agent` replaced. `plan` already names the new ones.
    #[serde(default, skip_serializing_if = "ReplacedAgents::is_empty")]
    pub replaced_agents: ReplacedAgents,
    /// The purpose of the run.
    pub kind: RunKind,
    /// The run's state.
    pub state: RunState,
    /// The current phase.
    pub phase: Phase,
    /// The time to recover to; `None` for the newest state.
    pub at: Option<UnixMillis>,
    /// With `consistent`: set when the first restore starts, or when a check or a dry run is prepared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistent_point: Option<ConsistentPoint>,
    /// Promote standbys even if their primaries accept writes.
    pub force: bool,
    /// Who started it, as in audit records.
    pub requested_by: String,
    /// The person that the requester counts as for two-person approval.
    pub person: String,
    /// When it started.
    pub started_at: UnixMillis,
    /// When the plan's last step succeeded.
    pub recovered_at: UnixMillis,
    /// When it ended or stopped.
    pub finished_at: UnixMillis,
    /// A pending request to stop.
    pub stop: Option<StopRequest>,
    /// Why it stopped or failed.
    pub reason: String,
    /// The problems found, both blocking ones and warnings.
    pub findings: Vec<Finding>,
    /// The steps in order. `plan undo` appends the undo steps.
    pub steps: Vec<StepRun>,
}

impl Run {
    /// A run in which no step has started. The catalog sets its number, requester and start time.
    pub fn new(
        id: RunId,
        plan: RecoveryPlan,
        kind: RunKind,
        at: Option<UnixMillis>,
        tasks: Vec<Task>,
    ) -> Self {
        Self {
            id,
            number: 0,
            revision: 0,
            plan,
            replaced_agents: ReplacedAgents::default(),
            kind,
            state: RunState::Running,
            phase: Phase::Main,
            at,
            consistent_point: None,
            force: false,
            requested_by: String::new(),
            person: String::new(),
            started_at: 0,
            recovered_at: 0,
            finished_at: 0,
            stop: None,
            reason: String::new(),
            findings: Vec::new(),
            steps: tasks
                .into_iter()
                .map(|task| StepRun::new(task, Phase::Main))
                .collect(),
        }
    }

    /// Records a finding once. At the limit, a blocking finding or a suspicion replaces a warning.
    pub fn add_finding(&mut self, finding: Finding) {
        if self.findings.contains(&finding) {
            return;
        }
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(finding);
        } else if (finding.is_blocking || finding.is_suspicion() || stored::is_incomplete(&finding.problem))
            && let Some(warning) = self.findings.iter_mut().rfind(|known| !known.is_blocking)
        {
            *warning = finding;
        }
        self.findings.sort_by_key(|known| !known.is_suspicion());
    }

    /// The measured recovery time and its target. It runs from the start of the run to the end of the last step,
    /// including pauses and approvals.
    pub fn rto(&self) -> Measure {
        Measure {
            measured_ms: (self.recovered_at != 0).then(|| self.recovered_at.saturating_sub(self.started_at)),
            target_ms: self.plan.rto_ms(),
        }
    }

    /// The measured data loss and its target. The measurement is the largest loss of any restore or promotion, and is
    /// unknown if any of those losses is unknown.
    pub fn rpo(&self) -> Measure {
        let losses: Option<Vec<u64>> = self.data_steps().map(|step| step.loss_ms).collect();
        Measure {
            measured_ms: losses.and_then(|losses| losses.into_iter().max()),
            target_ms: self.plan.rpo_ms(),
        }
    }

    /// The oldest recovery point of any restore or promotion, if all are known.
    pub fn recovery_point(&self) -> Option<UnixMillis> {
        let points: Option<Vec<u64>> = self.data_steps().map(|step| step.recovery_point).collect();
        points?.into_iter().min()
    }

    /// The steps of the main phase that recover data. Skipped steps are excluded only in a drill.
    fn data_steps(&self) -> impl Iterator<Item = &StepRun> {
        let is_omitted = |step: &StepRun| self.kind == RunKind::Drill && step.state == StepState::Skipped;
        let steps = self.steps.iter();
        steps.filter(move |step| {
            step.phase == Phase::Main && step.task.operation.recovers_data() && !is_omitted(step)
        })
    }
}

/// Cuts a long text after a word, and marks the omission.
fn truncate_message(text: &str) -> String {
    if text.chars().count() <= MESSAGE_MAX {
        return text.to_owned();
    }
    let head: String = text.chars().take(MESSAGE_MAX - 2).collect();
    // A very long word, such as a path, is cut instead of dropped.
    let end = head.rfind(' ').filter(|end| *end > head.len() / 2);
    format!("{} …", &head[..end.unwrap_or(head.len())])
}
