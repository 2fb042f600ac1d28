//! The records, commands and queries of recovery plans and their runs.

use crate::{
    error::{Error, Result},
    keys,
    model::JobWork,
    query::Queries,
};
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use holdfast_recovery::{Decision, RecoveryPlan, Run, RunId, RunKind, RunState, StepState};
use serde::{Deserialize, Serialize};

/// A recovery plan as it was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    pub name: Name,
    /// The document as JSON.
    pub document: String,
    /// When it last changed.
    pub changed_at: UnixMillis,
}

impl PlanRecord {
    /// Parses the document.
    pub fn plan(&self) -> Result<RecoveryPlan> {
        RecoveryPlan::from_stored(&self.document)
            .map_err(|reason| Error::invalid(format!("plan {} is invalid: {reason}", self.name)))
    }
}

/// A summary of a run, stored in the history of its plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of `Run`")]
pub struct RunHead {
    pub id: RunId,
    pub number: u64,
    pub kind: RunKind,
    pub state: RunState,
    pub started_at: UnixMillis,
}

/// A job that a step creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of `Job`")]
pub struct NewJob {
    pub id: JobId,
    pub work: JobWork,
    pub source: SourceRef,
    pub agent: Name,
}

/// A change to a plan or a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the fields are documented in the corresponding records"
)]
pub enum RecoveryChange {
    /// Creates or replaces a plan. Runs in progress keep their own copy of the plan.
    Put { name: Name, document: String },
    /// Deletes a plan and its history.
    Delete { name: Name },
    /// Starts a run.
    Start(Box<Run>),
    /// Records an operator's decision on a run. The operator is the actor of the Raft entry.
    Decide { run: RunId, decision: Decision },
    /// Replaces a run's record, unless its revision has changed since it was read. The same Raft entry creates and
    /// cancels the given jobs.
    Update {
        run: Box<Run>,
        create: Vec<NewJob>,
        cancel: Vec<JobId>,
    },
}

impl RecoveryChange {
    /// Returns only the part of the change that the client specified, so that retries of one request compare equal. The
    /// parts that the controller fills in can differ between retries, and are cleared.
    #[must_use]
    pub fn client_part(self) -> Self {
        match self {
            Self::Start(mut run) => {
                run.id = JobId([0; 16]);
                run.findings.clear();
                run.steps
                    .retain(|step| run.kind == RunKind::Real && step.state == StepState::Skipped);
                Self::Start(run)
            }
            other => other,
        }
    }
}

/// Queries about recovery plans.
pub trait RecoveryQueries: Queries {
    fn recovery_plan(&self, name: &Name) -> Result<Option<PlanRecord>> {
        self.record(&plan_key(name))
    }

    /// All plans, sorted by name.
    fn recovery_plans(&self) -> Result<Vec<PlanRecord>> {
        self.all(&[keys::RECOVERY_PLAN])
    }

    fn recovery_run(&self, id: RunId) -> Result<Option<Run>> {
        self.record(&run_key(id))
    }

    /// The W3C traceparent of the request that last started, resumed or undid a run; empty if it was not traced.
    fn recovery_trace(&self, id: RunId) -> Result<String> {
        Ok(self.record::<String>(&trace_key(id))?.unwrap_or_default())
    }

    /// The retained runs of a plan, newest first.
    fn recovery_runs(&self, plan: &Name) -> Result<Vec<RunHead>> {
        self.all(&history_prefix(plan))
    }

    /// The IDs of the runs that the controller is still executing.
    fn active_recovery_runs(&self) -> Result<Vec<RunId>> {
        self.all(&[keys::RECOVERY_ACTIVE])
    }
}

impl<T: Queries> RecoveryQueries for T {}

pub(super) fn plan_key(name: &Name) -> Vec<u8> {
    keys::key(keys::RECOVERY_PLAN, &[name.as_str().as_bytes()])
}

pub(super) fn run_key(id: RunId) -> Vec<u8> {
    keys::key(keys::RECOVERY_RUN, &[id.as_bytes()])
}

pub(super) fn active_key(id: RunId) -> Vec<u8> {
    keys::key(keys::RECOVERY_ACTIVE, &[id.as_bytes()])
}

pub(super) fn trace_key(id: RunId) -> Vec<u8> {
    keys::key(keys::RECOVERY_TRACE, &[id.as_bytes()])
}

pub fn history_prefix(plan: &Name) -> Vec<u8> {
    // The zero byte ends the name, so that the prefix does not match plans with longer names.
    keys::key(keys::RECOVERY_HISTORY, &[plan.as_str().as_bytes(), &[0]])
}

pub(super) fn history_key(plan: &Name, number: u64) -> Vec<u8> {
    // The number is inverted, so that the newest run sorts first.
    [history_prefix(plan), (!number).to_be_bytes().to_vec()].concat()
}
