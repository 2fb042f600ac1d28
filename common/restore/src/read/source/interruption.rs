//! Ends the fetches of a restore or an undo that has been cancelled.

use crate::{RestoreError, Result};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::SetOnce;

/// Shared by all sources of one operation, because it may read many snapshots and journals.
#[derive(Clone, Default)]
pub struct Interruption(Arc<SetOnce<()>>);

impl Interruption {
    /// Sets the operation's cancellation flag. Its current and later fetches from controllers fail with
    /// [`RestoreError::Interrupted`] instead of waiting.
    pub fn cancel(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Relaxed);
        let _ = self.0.set(());
    }

    pub(super) async fn run<T>(&self, fetch: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            outcome = fetch => outcome,
            _ = self.0.wait() => Err(RestoreError::Interrupted),
        }
    }
}
