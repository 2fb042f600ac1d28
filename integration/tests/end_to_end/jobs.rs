//! Schedules, priorities, groups, cancellation and resource limits.

mod cancel;
pub(super) mod groups;
mod limits;
pub(super) mod memory_bound;
mod policy_summary;
// Only builds with debug assertions have a clock that tests can move.
#[cfg(debug_assertions)]
mod priorities;
#[cfg(debug_assertions)]
mod schedules;
#[cfg(debug_assertions)]
mod unattended;
