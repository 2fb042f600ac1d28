//! Delivery over one notification channel, with backoff and retries for deferred mail recipients.

use crate::secrets::ChannelFailures;
use holdfast_core::{Name, UnixMillis};
use holdfast_notify::{ChannelConfig, Message, Retry, SendError};
use std::collections::VecDeque;

const MINUTE_MS: u64 = 60_000;
/// Interval between pings.
const PING_INTERVAL_MS: u64 = 60 * MINUTE_MS;
/// The delay after the first failure. It doubles with each further failure, up to the maximum.
const BACKOFF_MIN_MS: u64 = MINUTE_MS;
const BACKOFF_MAX_MS: u64 = 60 * MINUTE_MS;
/// Maximum number of messages kept for deferred recipients. The oldest is dropped first.
const DEFERRED_MAX: usize = 16;

/// A channel and the state of its deliveries.
pub(super) struct Channel {
    pub name: Name,
    pub config: ChannelConfig,
    /// Has the last failure, until a delivery or a test succeeds.
    failures: ChannelFailures,
    /// Whether `failures` had an entry when this channel last read or wrote it.
    was_failing: bool,
    retry_at: UnixMillis,
    backoff: u64,
    /// Whether the last new message reached no recipient. Only then are new messages held back, so that a single
    /// failing recipient does not delay the others.
    is_down: bool,
    /// Messages with the recipients that have yet to receive them, oldest first.
    deferred: VecDeque<(Message, Vec<String>)>,
    /// When the last ping was sent, and whether it reported success.
    last_ping: Option<(UnixMillis, bool)>,
}

impl Channel {
    pub fn new(name: Name, config: ChannelConfig, failures: ChannelFailures) -> Self {
        Self {
            name,
            config,
            failures,
            was_failing: false,
            retry_at: 0,
            backoff: 0,
            is_down: false,
            deferred: VecDeque::new(),
            last_ping: None,
        }
    }

    /// Ends the backoff if a test has cleared the failure since the last call, and returns whether it has.
    pub fn resume_if_repaired(&mut self) -> bool {
        let is_failing = self.failures.get(&self.name).is_some();
        let is_repaired = std::mem::replace(&mut self.was_failing, is_failing) && !is_failing;
        if is_repaired {
            (self.backoff, self.retry_at) = (0, 0);
        }
        is_repaired
    }

    /// Makes the next ping due.
    pub fn forget_ping(&mut self) {
        self.last_ping = None;
    }

    /// Sends a message, and returns whether it reached at least one recipient. If not, the caller offers it again
    /// later.
    pub async fn send(&mut self, message: Message, now: UnixMillis) -> bool {
        if self.is_down && now < self.retry_at {
            return false;
        }
        // Send deferred messages first, so that an alert arrives before its resolution.
        self.send_deferred(now).await;
        let sent = holdfast_notify::send(&self.config, &message).await;
        self.is_down = sent.as_ref().is_err_and(|error| !error.has_reached_some());
        if let Err(error) = &sent
            && !self.is_down
            && !error.deferred().is_empty()
        {
            if self.deferred.len() == DEFERRED_MAX {
                self.deferred.pop_front();
            }
            self.deferred.push_back((message, error.deferred().to_vec()));
        }
        self.record(sent, now);
        !self.is_down
    }

    /// Retries deferred recipients once the backoff has elapsed.
    pub async fn retry(&mut self, now: UnixMillis) {
        if self.retry_at <= now {
            self.send_deferred(now).await;
        }
    }

    async fn send_deferred(&mut self, now: UnixMillis) {
        for _ in 0..self.deferred.len() {
            let Some((message, recipients)) = self.deferred.pop_front() else {
                return;
            };
            let sent = holdfast_notify::send(&self.config.for_recipients(&recipients), &message).await;
            match &sent {
                Err(error) if !error.deferred().is_empty() => {
                    self.deferred.push_back((message, error.deferred().to_vec()))
                }
                // The server is unavailable, so the remaining messages would fail too.
                Err(error) if error.retry() != Retry::Never => {
                    self.deferred.push_front((message, recipients));
                    return self.record(sent, now);
                }
                _ => {}
            }
            self.record(sent, now);
        }
    }

    /// Sends a ping if the interval has elapsed or the state has changed.
    pub async fn ping(&mut self, problem: Option<&str>, now: UnixMillis) {
        let is_due = self.was_failing
            || self.last_ping.is_none_or(|(at, was_healthy)| {
                now.saturating_sub(at) >= PING_INTERVAL_MS || was_healthy != problem.is_none()
            });
        if !is_due || now < self.retry_at {
            return;
        }
        let sent = holdfast_notify::ping(&self.config, problem.map_or(Ok(()), Err)).await;
        if sent.is_ok() {
            self.last_ping = Some((now, problem.is_none()));
        }
        self.record(sent, now);
    }

    /// Updates the error and the backoff after a delivery attempt.
    fn record(&mut self, sent: Result<(), SendError>, now: UnixMillis) {
        let Err(error) = sent else {
            if self.deferred.is_empty() {
                (self.backoff, self.retry_at, self.was_failing) = (0, 0, false);
                self.failures.clear(&self.name);
            }
            return;
        };
        tracing::warn!(channel = %self.name, %error, "cannot send a notification");
        self.backoff = match error.retry() {
            Retry::Never => BACKOFF_MAX_MS,
            Retry::Soon => (self.backoff * 2).clamp(BACKOFF_MIN_MS, BACKOFF_MAX_MS),
            Retry::After(time) => u64::try_from(time.as_millis())
                .unwrap_or(u64::MAX)
                .min(BACKOFF_MAX_MS),
        };
        self.retry_at = now.saturating_add(self.backoff);
        self.was_failing = true;
        self.failures.set(&self.name, &error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_error_remains_until_a_delivery_or_a_test_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let inbox = dir.path().join("inbox");
        let config = format!("program = ['/bin/sh', '-c', 'cat > {}/message']", inbox.display());
        let (name, failures) = ("ops".parse::<Name>().unwrap(), ChannelFailures::default());
        let mut channel = Channel::new(name.clone(), toml::from_str(&config).unwrap(), failures.clone());
        assert!(!channel.send(Message::default(), 0).await);
        std::fs::create_dir(&inbox).unwrap();
        assert!(!channel.send(Message::default(), 1).await, "the backoff applies");
        channel.retry(BACKOFF_MAX_MS).await;
        assert!(failures.get(&name).is_some() && !channel.resume_if_repaired());
        assert!(channel.send(Message::default(), BACKOFF_MAX_MS).await);
        assert_eq!(failures.get(&name), None);

        std::fs::remove_dir_all(&inbox).unwrap();
        assert!(!channel.send(Message::default(), BACKOFF_MAX_MS).await);
        std::fs::create_dir(&inbox).unwrap();
        failures.clear(&name);
        assert!(channel.resume_if_repaired());
        assert!(
            channel.send(Message::default(), BACKOFF_MAX_MS).await,
            "the backoff has ended"
        );
    }
}
