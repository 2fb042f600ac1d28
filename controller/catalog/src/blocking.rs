//! Blocking work, off the async threads.

use crate::error::{Error, Result};

/// Runs hashing, scans of the catalog and calls of the file system off the async threads.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Internal(error.to_string()))?
}
