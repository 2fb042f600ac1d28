//! Recovery drills: runs of a recovery plan that restore into scratch space, followed by a cleanup and a report.
//!
//! The recovery engine executes the run. This module starts it, and takes over when it ends, whatever the outcome: it
//! cleans up, checks the real plan, and writes the report.

mod duty;
mod html;
mod report;
mod status;
mod target;

pub(crate) use duty::Drills;
pub(crate) use html::html;
pub(crate) use status::{PlanDrillStatus, drill_statuses};
pub(crate) use target::{Target, new_run};
