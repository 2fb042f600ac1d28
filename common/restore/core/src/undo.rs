//! Undoes an event in live data, and keeps the changes that were made since.

pub mod files;
pub mod order;

use std::time::Instant;

/// Logs at debug level how long a phase of an undo took.
pub fn log_phase(phase: &str, started: Instant) {
    let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    tracing::debug!(target: "holdfast::phase", phase, elapsed_ms);
}
