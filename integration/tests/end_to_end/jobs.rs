//! Schedules, priorities, groups, cancellation and resource limits.

mod cancel;
mod groups;
mod limits;
mod memory_bound;
// Only builds with debug assertions have a clock that tests can move.
#[cfg(debug_assertions)]
mod priorities;
#[cfg(debug_assertions)]
mod schedules;
#[cfg(debug_assertions)]
mod unattended;
