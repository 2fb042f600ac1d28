//! Recovery drills: runs of a plan that restore into scratch space, followed by a cleanup and a report.
//!
//! The recovery engine executes the run. This module starts it, converts its restores into jobs that cannot name a target,
//! and takes over when the run has ended in any way.

mod duty;
mod html;
mod jobs;
mod report;
mod standing;

pub(crate) use duty::Drills;
pub(crate) use html::html;
pub(crate) use jobs::{new_run, resolve};
pub(crate) use report::must_start;
pub(crate) use standing::{Standing, standings};
