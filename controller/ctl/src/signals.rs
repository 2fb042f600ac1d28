//! Turns signals into the cancellation of a restore or an undo, which can then clean up.

use holdfast_core::{Result, fault::io};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::signal::unix::{SignalKind, signal};

/// Sets the cancellation flag, and ends the fetches that the work may be waiting for.
pub(crate) fn interrupt(cancel: &AtomicBool) {
    cancel.store(true, Ordering::Relaxed);
    holdfast_restore::interrupt_fetches();
}

/// From now on, SIGINT, SIGTERM and SIGHUP call [`interrupt`].
pub(crate) fn cancel_on_signals(cancel: &Arc<AtomicBool>) -> Result<()> {
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signal = signal(kind).map_err(io("handle signals"))?;
        let cancel = Arc::clone(cancel);
        tokio::spawn(async move {
            if signal.recv().await.is_some() {
                interrupt(&cancel);
            }
        });
    }
    Ok(())
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn stop_requested() {
    let terminated = async { signal(SignalKind::terminate()).ok()?.recv().await };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        Some(()) = terminated => {}
    }
}
