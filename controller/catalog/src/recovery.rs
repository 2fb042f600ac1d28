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
    /// Its name.
    pub name: Name,
    /// The document as JSON.
    pub document: String,
    /// When it last changed.
    pub changed_at: UnixMillis,
}

impl PlanRecord {
    /// Parses the document.
    ///
    /// # Errors
    /// If a newer version wrote a document that this one does not understand.
    pub fn plan(&self) -> Result<RecoveryPlan> {
        RecoveryPlan::from_json(&self.document).map_err(|why| {
            Error::refused(
                holdfast_core::ErrorKind::Invalid,
                format!("plan {} is invalid: {why}", self.name),
            )
        })
    }
}

/// A run's entry in the history of its plan.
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
    /// Creates or replaces a plan. Runs in progress keep their copy.
    Put { name: Name, document: String },
    /// Deletes a plan and its history.
    Delete { name: Name },
    /// Starts a run.
    Start(Box<Run>),
    /// Records a person's decision. That person is the actor of the entry.
    Decide { run: RunId, decision: Decision },
    /// Replaces a run if its revision is unchanged, and creates and cancels its jobs in the same entry.
    Update {
        run: Box<Run>,
        create: Vec<NewJob>,
        cancel: Vec<JobId>,
    },
}

impl RecoveryChange {
    /// The change without the parts that differ between retries of one request.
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
    /// A plan.
    fn recovery_plan(&self, name: &Name) -> Result<Option<PlanRecord>> {
        self.record(&plan_key(name))
    }

    /// All plans, by name.
    fn recovery_plans(&self) -> Result<Vec<PlanRecord>> {
        self.all(&[keys::RECOVERY_PLAN])
    }

    /// A run.
    fn recovery_run(&self, id: RunId) -> Result<Option<Run>> {
        self.record(&run_key(id))
    }

    /// The retained runs of a plan, newest first.
    fn recovery_runs(&self, plan: &Name) -> Result<Vec<RunHead>> {
        self.all(&history_prefix(plan))
    }

    /// The runs that the controller advances.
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

pub fn history_prefix(plan: &Name) -> Vec<u8> {
    keys::key(keys::RECOVERY_HISTORY, &[plan.as_str().as_bytes(), &[0]])
}

pub(super) fn history_key(plan: &Name, number: u64) -> Vec<u8> {
    [history_prefix(plan), (!number).to_be_bytes().to_vec()].concat()
}
