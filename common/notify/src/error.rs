//! Why a message did not get through, what helps, and whether trying again can.

use std::time::Duration;

/// Longest time for which another side can ask to be left alone.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Advice for a server that presents a CA certificate as its own, which is what `openssl req -x509` creates by default.
pub(crate) fn ca_certificate_hint(error: &str) -> Option<&'static str> {
    error.contains("CaUsedAsEndEntity").then_some("the server presents a CA certificate; issue one with CA:FALSE (openssl req -x509 -addext basicConstraints=critical,CA:FALSE)")
}

/// Whether sending the same again can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Only after somebody has changed something.
    Never,
    /// When the caller likes.
    Soon,
    /// Not before this time is over: the other side asked for it.
    After(Duration),
}

/// A message that did not get through, or not to all. Its text says why and what helps, and holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}{}", self.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default())]
pub struct SendError {
    why: String,
    hint: Option<String>,
    retry: Retry,
    has_reached_some: bool,
    deferred: Vec<String>,
}

impl SendError {
    pub(crate) fn new(retry: Retry, why: impl Into<String>) -> Self {
        let retry = match retry {
            Retry::After(pause) => Retry::After(pause.min(PAUSE_MAX)),
            retry => retry,
        };
        Self {
            why: why.into(),
            hint: None,
            retry,
            has_reached_some: false,
            deferred: Vec::new(),
        }
    }

    pub(crate) fn never(why: impl Into<String>) -> Self {
        Self::new(Retry::Never, why)
    }

    pub(crate) fn soon(why: impl Into<String>) -> Self {
        Self::new(Retry::Soon, why)
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn but_reached_others(mut self) -> Self {
        self.has_reached_some = true;
        self
    }

    /// Whether others than those who are named got the message: once more, they would get it again.
    #[must_use]
    pub fn has_reached_some(&self) -> bool {
        self.has_reached_some
    }

    pub(crate) fn with_deferred(mut self, recipients: Vec<String>) -> Self {
        self.deferred = recipients;
        self
    }

    /// Mail addresses that the server refused temporarily.
    #[must_use]
    pub fn deferred(&self) -> &[String] {
        &self.deferred
    }

    /// Whether trying again can help.
    #[must_use]
    pub fn retry(&self) -> Retry {
        self.retry
    }
}
