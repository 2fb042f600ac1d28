//! Undoes an event in live data, and keeps the changes that were made since.

pub mod driver;
pub mod files;

use std::time::Instant;

/// A phase of an undo or a replay. Its span ends when it is dropped, so a phase that fails is also traced.
#[must_use]
pub struct Phase {
    name: &'static str,
    started: Instant,
    _span: tracing::Span,
}

impl Phase {
    /// Starts a phase as a child of the current span.
    pub fn start(name: &'static str) -> Self {
        Self {
            name,
            started: Instant::now(),
            _span: tracing::info_span!("phase", otel.name = name),
        }
    }

    /// Ends the phase, and logs its duration.
    pub fn finish(self) {
        log_phase(self.name, self.started);
    }
}

/// Logs at debug level how long a phase of an undo took.
pub fn log_phase(phase: &str, started: Instant) {
    let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    tracing::debug!(target: "holdfast::phase", phase, elapsed_ms);
}

/// The usual name of the file that lists the conflicts of an undo. `label` is its event or, on an agent, the file's hash.
pub fn conflicts_name(label: impl std::fmt::Display) -> String {
    format!("undo-{label}.jsonl")
}
