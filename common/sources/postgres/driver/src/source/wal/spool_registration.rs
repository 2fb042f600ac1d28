//! Tracks whether a spool has been registered with the controllers since the agent last connected.
//!
//! While the agent was disconnected, the catalog may have been rolled back, or an operator may have abandoned the
//! spool. Spooled WAL is therefore not reported as archived until the spool is registered again. The exception is when
//! the controllers remain unreachable. The agent then keeps spooling, as it does while disconnected, because the
//! server's disk would otherwise fill up.

use holdfast_core::{ErrorKind, Result, fault};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// After this long without a successful registration, the controllers count as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default)]
struct State {
    /// The number of the current connection. It is incremented each time the agent connects.
    connected: u64,
    /// Number of the last connection on which the spool was registered.
    registered_connection: u64,
    /// When the registration became due.
    due_since: Option<Instant>,
    /// The last registration error, and whether it means that the controllers were unreachable.
    last_failure: Option<(String, bool)>,
}

impl State {
    fn is_registered(&self) -> bool {
        self.registered_connection == self.connected
    }

    fn connected(&mut self, now: Instant) {
        if self.is_registered() {
            (self.due_since, self.last_failure) = (Some(now), None);
        }
        self.connected += 1;
    }

    /// Whether spooled WAL may be reported as archived.
    fn may_acknowledge(&self, now: Instant) -> bool {
        let is_overdue = self
            .due_since
            .is_none_or(|since| now >= since + UNREACHABLE_AFTER);
        let is_unreachable = self
            .last_failure
            .as_ref()
            .is_some_and(|(_, is_unreachable)| *is_unreachable);
        self.is_registered() || (is_unreachable && is_overdue)
    }
}

/// The registration state of one spool, which tasks can wait on.
pub(super) struct SpoolRegistration {
    state: watch::Sender<State>,
}

impl SpoolRegistration {
    pub fn new() -> Self {
        Self {
            state: watch::Sender::new(State::default()),
        }
    }

    /// Records a new connection, which makes a registration due.
    pub fn connected(&self) {
        self.state.send_modify(|state| state.connected(Instant::now()));
    }

    /// Waits until a registration is due, and returns the connection's number.
    pub async fn due(&self) -> u64 {
        let mut changes = self.state.subscribe();
        let due = changes.wait_for(|state| !state.is_registered()).await;
        due.map_or(0, |state| state.connected)
    }

    /// Waits for a connection later than `connection`.
    pub async fn connected_after(&self, connection: u64) {
        let mut changes = self.state.subscribe();
        let _ = changes.wait_for(|state| state.connected > connection).await;
    }

    /// Records the outcome of a registration attempt on `connection`.
    pub fn record_attempt(&self, connection: u64, outcome: &Result<()>) {
        self.state.send_modify(|state| match outcome {
            Ok(()) => state.registered_connection = connection,
            Err(error) => state.last_failure = Some((error.to_string(), error.kind.is_transient())),
        });
    }

    /// Waits until spooled WAL may be reported as archived.
    pub async fn wait(&self, deadline: Instant) -> Result<()> {
        let mut changes = self.state.subscribe();
        let ready = changes.wait_for(|state| state.may_acknowledge(Instant::now()));
        if let Ok(Ok(_)) = tokio::time::timeout_at(deadline, ready).await {
            return Ok(());
        }
        let failed = self.state.borrow().last_failure.clone();
        let reason = failed.map_or_else(String::new, |(reason, _)| format!(" ({reason})"));
        let message = format!(
            "the controllers have not yet been notified that this spool may contain WAL{reason}; the server \
             will retry"
        );
        Err(fault::server(ErrorKind::Unavailable, "spool WAL", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(kind: ErrorKind) -> Result<()> {
        Err(fault::server(kind, "tell", "no"))
    }

    #[tokio::test]
    async fn each_connection_needs_a_registration_before_acknowledging() {
        let registration = SpoolRegistration::new();
        registration.wait(Instant::now()).await.unwrap();
        registration.connected();
        assert_eq!(registration.due().await, 1);
        registration.record_attempt(1, &failed(ErrorKind::Unavailable));
        assert!(registration.wait(Instant::now()).await.is_err());
        // The agent reconnected during the registration, so the controllers' state is unknown again.
        registration.connected();
        registration.record_attempt(1, &Ok(()));
        assert!(registration.wait(Instant::now()).await.is_err());
        assert_eq!(registration.due().await, 2);
        registration.record_attempt(2, &Ok(()));
        registration.wait(Instant::now()).await.unwrap();
    }

    #[test]
    fn spool_is_used_once_controllers_are_unreachable() {
        let now = Instant::now();
        let mut state = State::default();
        state.connected(now);
        for (is_unreachable, after, expected) in [
            (true, UNREACHABLE_AFTER / 2, false),
            (true, UNREACHABLE_AFTER, true),
            (false, UNREACHABLE_AFTER, false),
        ] {
            state.last_failure = Some(("no".into(), is_unreachable));
            assert_eq!(state.may_acknowledge(now + after), expected);
        }
        // Reconnecting without a successful registration does not restart the wait.
        state.connected(now + UNREACHABLE_AFTER);
        state.last_failure = Some(("no".into(), true));
        assert!(state.may_acknowledge(now + UNREACHABLE_AFTER));
    }
}
