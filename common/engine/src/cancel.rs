//! Waits for a cancellation flag. The flag is shared with blocking threads, so it is polled.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// How often a waiting task or thread checks whether it was cancelled.
pub const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once the flag is set.
pub async fn cancelled(flag: &AtomicBool) {
    while !flag.load(Ordering::Relaxed) {
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
}
