//! Turns signals into a request to stop, so that a command can clean up.

use holdfast_core::{Result, fault::io};
use holdfast_restore::Interruption;
use std::sync::{Arc, LazyLock, atomic::AtomicBool};
use tokio::signal::unix::{SignalKind, signal};

/// Whether SIGHUP would have ended the process. It is read once, before this module installs its own handler.
static IS_HANGUP_FATAL: LazyLock<bool> =
    LazyLock::new(|| is_hangup_fatal(&std::fs::read_to_string("/proc/self/status").unwrap_or_default()));

/// Returns a future that finishes at the first SIGINT, SIGTERM or SIGHUP after this call. SIGHUP does not count if the
/// process already ignores it, as under `nohup`, or handles it.
pub(crate) fn stop_requested() -> Result<impl Future<Output = ()> + Send> {
    let handle = |kind| signal(kind).map_err(io("handle signals"));
    let mut interrupt = handle(SignalKind::interrupt())?;
    let mut terminate = handle(SignalKind::terminate())?;
    let mut hangup = IS_HANGUP_FATAL
        .then(|| handle(SignalKind::hangup()))
        .transpose()?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
    })
}

/// From now on, a request to stop sets the cancellation flag, and ends the fetches that the work may be waiting for.
pub(crate) fn cancel_on_signals(cancel: &Arc<AtomicBool>, interruption: Interruption) -> Result<()> {
    let stop = stop_requested()?;
    let cancel = Arc::clone(cancel);
    tokio::spawn(async move {
        stop.await;
        interruption.cancel(&cancel);
    });
    Ok(())
}

/// Whether a process with this `/proc/PID/status` neither ignores nor handles SIGHUP.
fn is_hangup_fatal(status: &str) -> bool {
    // SIGHUP has the number 1, and therefore the lowest bit.
    !status
        .lines()
        .filter_map(|line| line.strip_prefix("SigIgn:").or(line.strip_prefix("SigCgt:")))
        .any(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::is_hangup_fatal;

    #[test]
    fn an_ignored_or_handled_hangup_is_no_request_to_stop() {
        let is_fatal = |ignored: u64, handled: u64| {
            is_hangup_fatal(&format!(
                "SigBlk:\t0000000000000001\nSigIgn:\t{ignored:016x}\nSigCgt:\t{handled:016x}\n"
            ))
        };
        assert!(is_fatal(0x1000, 0x4442));
        assert!(!is_fatal(0x1001, 0x4442));
        assert!(!is_fatal(0x1000, 0x4443));
    }
}
