//! Tracks whether a spool has been registered with the controllers since the agent last connected.
//!
//! While the agent was disconnected, the catalog may have been rolled back, or an operator may have abandoned the
//! spool. Spooled WAL is therefore not reported as archived until the spool is registered again. The exception is when
//! the controllers remain unreachable: the agent then acts as if it had not connected, because the spool keeps the
//! server's disk from filling up.

use crate::error::{AgentError, Result};
use holdfast_core::{ErrorKind, HasKind as _};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// After this long without a successful registration, the controllers count as unreachable.
const AWAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default)]
struct State {
    /// Number of times the agent has connected.
    connected: u64,
    /// Number of the last connection on which the spool was registered.
    told: u64,
    /// When the registration became due.
    since: Option<Instant>,
    /// The last registration error, and whether it means that the controllers were unreachable.
    failed: Option<(String, bool)>,
}

impl State {
    fn is_told(&self) -> bool {
        self.told == self.connected
    }

    fn connected(&mut self, now: Instant) {
        if self.is_told() {
            (self.since, self.failed) = (Some(now), None);
        }
        self.connected += 1;
    }

    /// Whether spooled WAL may be reported as archived.
    fn may_go_on(&self, now: Instant) -> bool {
        let is_overdue = self.since.is_none_or(|since| now >= since + AWAY);
        let is_unreachable = self
            .failed
            .as_ref()
            .is_some_and(|(_, is_unreachable)| *is_unreachable);
        self.is_told() || (is_unreachable && is_overdue)
    }
}

/// The registration state of one spool, which tasks can wait on.
pub(super) struct Told {
    state: watch::Sender<State>,
}

impl Told {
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
        let due = changes.wait_for(|state| !state.is_told()).await;
        due.map_or(0, |state| state.connected)
    }

    /// Waits for a connection later than `connection`.
    pub async fn connected_after(&self, connection: u64) {
        let mut changes = self.state.subscribe();
        let _ = changes.wait_for(|state| state.connected > connection).await;
    }

    /// Records the outcome of a registration attempt on `connection`.
    pub fn note(&self, connection: u64, outcome: &Result<()>) {
        self.state.send_modify(|state| match outcome {
            Ok(()) => state.told = connection,
            Err(error) => state.failed = Some((error.to_string(), error.kind().is_transient())),
        });
    }

    /// Waits until spooled WAL may be reported as archived.
    ///
    /// # Errors
    /// If `deadline` passes first.
    pub async fn wait(&self, deadline: Instant) -> Result<()> {
        let mut changes = self.state.subscribe();
        let ready = changes.wait_for(|state| state.may_go_on(Instant::now()));
        if let Ok(Ok(_)) = tokio::time::timeout_at(deadline, ready).await {
            return Ok(());
        }
        let failed = self.state.borrow().failed.clone();
        let reason = failed.map_or_else(String::new, |(reason, _)| format!(" ({reason})"));
        Err(AgentError::Server {
            action: "spool WAL",
            message: format!(
                "the controllers have not yet been notified that this spool may contain WAL{reason}; the server \
                 will retry"
            ),
            kind: ErrorKind::Unavailable,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(kind: ErrorKind) -> Result<()> {
        Err(AgentError::Server {
            action: "tell",
            message: "no".into(),
            kind,
        })
    }

    #[tokio::test]
    async fn once_connected_nothing_is_called_archived_before_they_were_told() {
        let registration = Told::new();
        registration.wait(Instant::now()).await.unwrap();
        registration.connected();
        assert_eq!(registration.due().await, 1);
        registration.note(1, &failed(ErrorKind::Unavailable));
        assert!(registration.wait(Instant::now()).await.is_err());
        // The agent reconnected during the registration, so the controllers' state is unknown again.
        registration.connected();
        registration.note(1, &Ok(()));
        assert!(registration.wait(Instant::now()).await.is_err());
        assert_eq!(registration.due().await, 2);
        registration.note(2, &Ok(()));
        registration.wait(Instant::now()).await.unwrap();
    }

    #[test]
    fn only_controllers_that_stay_away_are_not_waited_for() {
        let now = Instant::now();
        let mut state = State::default();
        state.connected(now);
        for (is_unreachable, after, expected) in
            [(true, AWAY / 2, false), (true, AWAY, true), (false, AWAY, false)]
        {
            state.failed = Some(("no".into(), is_unreachable));
            assert_eq!(state.may_go_on(now + after), expected);
        }
        // Reconnecting without a successful registration does not restart the wait.
        state.connected(now + AWAY);
        state.failed = Some(("no".into(), true));
        assert!(state.may_go_on(now + AWAY));
    }
}
