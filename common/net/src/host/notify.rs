//! Notifications to the service manager (systemd's `NOTIFY_SOCKET`). Without a service manager they have no effect.

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

/// Reports that the service is ready.
pub fn ready() {
    send(&[NotifyState::Ready]);
}

/// Reports that the service is stopping.
pub fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Sets the status line that `systemctl status` shows.
pub fn status(text: &str) {
    send(&[NotifyState::Status(text)]);
}

/// Sends watchdog pings at half the interval that the manager requested (`WATCHDOG_USEC`), while `alive` returns true.
/// The task runs on the main runtime, so a stuck runtime also stops the pings.
pub fn spawn_watchdog(stop: CancellationToken, alive: impl Fn() -> bool + Send + 'static) {
    let Some(interval) = sd_notify::watchdog_enabled() else {
        return;
    };
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval((interval / 2).max(std::time::Duration::from_millis(1)));
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {
                    if alive() {
                        send(&[NotifyState::Watchdog]);
                    }
                }
            }
        }
    });
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
