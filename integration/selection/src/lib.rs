//! Chooses the scenarios that `integration/run.sh --landing` runs. This library does no I/O.

#![forbid(unsafe_code)]

mod changes;
mod plan;
mod scenario;
#[cfg(test)]
mod tests;

pub use plan::{Decision, plan};
pub use scenario::{Scenario, parse_scenarios};
