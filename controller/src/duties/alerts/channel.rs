//! Delivery over one notification channel, with backoff and retries for deferred mail recipients.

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
    /// The last failure, until a delivery succeeds.
    pub error: Option<SendError>,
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
    pub fn new(name: Name, config: ChannelConfig) -> Self {
        Self {
            name,
            config,
            error: None,
            retry_at: 0,
            backoff: 0,
            is_down: false,
            deferred: VecDeque::new(),
            last_ping: None,
        }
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
        let is_due = self.error.is_some()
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
                (self.backoff, self.retry_at, self.error) = (0, 0, None);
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
        self.error = Some(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_error_remains_until_a_delivery_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let inbox = dir.path().join("inbox");
        let config = format!("program = ['/bin/sh', '-c', 'cat > {}/message']", inbox.display());
        let mut channel = Channel::new("ops".parse().unwrap(), toml::from_str(&config).unwrap());
        assert!(!channel.send(Message::default(), 0).await);
        std::fs::create_dir(inbox).unwrap();
        assert!(!channel.send(Message::default(), 1).await, "the backoff applies");
        channel.retry(BACKOFF_MAX_MS).await;
        assert!(channel.error.is_some());
        assert!(channel.send(Message::default(), BACKOFF_MAX_MS).await);
        assert_eq!(channel.error, None);
    }
}
