//! Ends the fetches of a process that a signal has asked to stop.
//!
//! The state belongs to the process, like the signal, because one restore may read many snapshots and journals.

use crate::{RestoreError, Result};
use tokio::sync::SetOnce;

static INTERRUPTED: SetOnce<()> = SetOnce::const_new();

/// Makes all current and later fetches from controllers fail with [`RestoreError::Interrupted`] instead of waiting.
pub fn interrupt_fetches() {
    let _ = INTERRUPTED.set(());
}

pub(super) async fn unless_interrupted<T>(fetch: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        outcome = fetch => outcome,
        _ = INTERRUPTED.wait() => Err(RestoreError::Interrupted),
    }
}
