//! Runs blocking work without stalling the async runtime.

use holdfast_core::{Result, fault};

/// Runs `work` on Tokio's blocking pool, within the current tracing span.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
        .await
        .map_err(fault::internal)?
}
