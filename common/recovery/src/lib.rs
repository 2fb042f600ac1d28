//! Recovery plans and the state machine of their runs. Nothing here reads a clock or does I/O.

#![forbid(unsafe_code)]

mod agents;
mod decision;
mod drill;
mod machine;
mod plan;
mod run;
mod task;
#[cfg(test)]
mod tests;

pub use agents::ReplacedAgents;
pub use decision::Decision;
pub use drill::{DrillBackup, DrillSettings, Replacement, ScratchRestore, drill_directory};
pub use machine::StepOutcome;
pub use plan::{DOCUMENT_MAX, RecoveryPlan, Step};
pub use run::{
    ConsistentPoint, Finding, Measure, Phase, Run, RunId, RunKind, RunState, StepRun, StepState, StopRequest,
};
pub use task::{ApprovalStep, NamedStep, NotifyStep, Operation, PromoteStep, StandbyStep, Task};
