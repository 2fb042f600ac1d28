//! Runs blocking work outside the async worker threads.

use crate::error::{Error, Result};

/// Runs `work` on Tokio's blocking pool. Used for hashing, catalog scans and file system calls.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Internal(error.to_string()))?
}
