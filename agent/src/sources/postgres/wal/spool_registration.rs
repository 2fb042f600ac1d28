//! Whether the controllers were told of a spool since the agent last connected to them.
//!
//! They may have gone back to an older state meanwhile, or somebody may have given the spool up. Until they know of it again,
//! nothing is called archived because it is there. Only when they stay away is it as if the agent had not connected: then the spool
//! is what keeps the server's disk from filling up.

use crate::error::{AgentError, Result};
use holdfast_core::{ErrorKind, HasKind as _};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// The controllers are away when nobody could be told for so long.
const AWAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default)]
struct State {
    /// Times that the agent has connected.
    connected: u64,
    /// The last of these for which they were told.
    told: u64,
    /// Since when they were not.
    since: Option<Instant>,
    /// Why not; and whether they could not be reached.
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

    /// Whether what is in the spool may be called archived.
    fn may_go_on(&self, now: Instant) -> bool {
        let is_long = self.since.is_none_or(|since| now >= since + AWAY);
        let is_away = self.failed.as_ref().is_some_and(|(_, is_away)| *is_away);
        self.is_told() || (is_away && is_long)
    }
}

/// See the module.
pub(super) struct Told {
    state: watch::Sender<State>,
}

impl Told {
    pub fn new() -> Self {
        Self {
            state: watch::Sender::new(State::default()),
        }
    }

    /// The agent has connected: they have to be told again.
    pub fn connected(&self) {
        self.state.send_modify(|state| state.connected(Instant::now()));
    }

    /// Waits until they have to be told, and for which connection.
    pub async fn due(&self) -> u64 {
        let mut changes = self.state.subscribe();
        let due = changes.wait_for(|state| !state.is_told()).await;
        due.map_or(0, |state| state.connected)
    }

    /// Waits for a later connection than that.
    pub async fn connected_after(&self, connection: u64) {
        let mut changes = self.state.subscribe();
        let _ = changes.wait_for(|state| state.connected > connection).await;
    }

    /// They were told for that connection, or not, and why.
    pub fn note(&self, connection: u64, outcome: &Result<()>) {
        self.state.send_modify(|state| match outcome {
            Ok(()) => state.told = connection,
            Err(error) => state.failed = Some((error.to_string(), error.kind().is_transient())),
        });
    }

    /// Waits until what is in the spool may be called archived.
    ///
    /// # Errors
    /// When it may not until that moment.
    pub async fn wait(&self, deadline: Instant) -> Result<()> {
        let mut changes = self.state.subscribe();
        let may_go_on = changes.wait_for(|state| state.may_go_on(Instant::now()));
        if let Ok(Ok(_)) = tokio::time::timeout_at(deadline, may_go_on).await {
            return Ok(());
        }
        let failed = self.state.borrow().failed.clone();
        let why = failed.map_or_else(String::new, |(why, _)| format!(" ({why})"));
        Err(AgentError::Server {
            action: "spool WAL",
            message: format!(
                "the controllers have not yet been notified that this spool may contain WAL{why}; the server \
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
        let told = Told::new();
        told.wait(Instant::now()).await.unwrap();
        told.connected();
        assert_eq!(told.due().await, 1);
        told.note(1, &failed(ErrorKind::Unavailable));
        assert!(told.wait(Instant::now()).await.is_err());
        // Connected again while they were told: who knows what they know now.
        told.connected();
        told.note(1, &Ok(()));
        assert!(told.wait(Instant::now()).await.is_err());
        assert_eq!(told.due().await, 2);
        told.note(2, &Ok(()));
        told.wait(Instant::now()).await.unwrap();
    }

    #[test]
    fn only_controllers_that_stay_away_are_not_waited_for() {
        let now = Instant::now();
        let mut state = State::default();
        state.connected(now);
        for (is_away, after, may_go_on) in [(true, AWAY / 2, false), (true, AWAY, true), (false, AWAY, false)]
        {
            state.failed = Some(("no".into(), is_away));
            assert_eq!(state.may_go_on(now + after), may_go_on);
        }
        // Whoever connects now and again, and is told nothing, has not begun to wait.
        state.connected(now + AWAY);
        state.failed = Some(("no".into(), true));
        assert!(state.may_go_on(now + AWAY));
    }
}
