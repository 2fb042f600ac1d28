//! Recovery drills: runs of a recovery plan that restore into scratch space, followed by a cleanup and a report.
//!
//! This module starts the run, and the recovery engine executes it. When the run ends, whatever its outcome, this
//! module cleans up, checks the real plan, and writes the report.

mod duty;
mod html;
mod report;
mod status;
mod target;

pub(crate) use duty::Drills;
pub(crate) use html::html;
pub(crate) use status::{PlanDrillStatus, drill_statuses};
pub(crate) use target::{Target, new_run};
