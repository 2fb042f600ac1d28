//! Tells people and programs what a backup system has to say: by e-mail, chat, HTTP, a monitored ping address, or a program.

#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        reason = "tests fail by panicking"
    )
)]

mod chat;
mod config;
mod error;
mod http;
mod mail;
mod message;
mod ping;
mod program;
mod secret;
mod severity;
#[cfg(test)]
mod tests;
mod webhook;
mod wording;

pub use config::ChannelConfig;
pub use error::{Retry, SendError};
pub use message::{Message, Problem};
pub use severity::Severity;

use config::Channel;
use std::{future::Future, time::Duration};

/// Longest that one attempt takes, whatever the other side does.
const ATTEMPT: Duration = Duration::from_secs(30);

/// Sends a message over a channel, in one attempt of at most 30 s. A ping address hears whether anything is wrong.
///
/// # Errors
/// What went wrong and what helps; [`SendError::retry`] says whether the caller should try again.
pub async fn send(config: &ChannelConfig, message: &Message) -> Result<(), SendError> {
    send_within(ATTEMPT, config, message).await
}

/// Calls a ping address (one that raises an alarm by itself when nothing calls it for too long) in one attempt of at most 30 s.
/// After a good day the state is `Ok`, else it is the text that says what is wrong.
///
/// # Errors
/// As [`send`]; also when the channel is no ping address ([`ChannelConfig::is_ping`]).
pub async fn ping(config: &ChannelConfig, state: Result<(), &str>) -> Result<(), SendError> {
    match config.channel().map_err(SendError::never)? {
        Channel::Ping(address) => within(ATTEMPT, ping::call(address, state)).await,
        _ => Err(SendError::never("this channel is not a ping channel")),
    }
}

async fn send_within(limit: Duration, config: &ChannelConfig, message: &Message) -> Result<(), SendError> {
    let channel = config.channel().map_err(SendError::never)?;
    within(limit, async {
        match channel {
            Channel::Email(email) => mail::send(email, message).await,
            Channel::Webhook(webhook) => webhook::send(webhook, message).await,
            Channel::Ping(address) => ping::send(address, message).await,
            Channel::Program(command) => program::run(command, message).await,
        }
    })
    .await
}

async fn within(
    limit: Duration,
    attempt: impl Future<Output = Result<(), SendError>>,
) -> Result<(), SendError> {
    tokio::time::timeout(limit, attempt).await.unwrap_or_else(|_| {
        let why = format!("delivery timed out after {} s", limit.as_secs());
        Err(SendError::soon(why)
            .hint("the receiver is not responding, or a firewall is dropping the traffic"))
    })
}
