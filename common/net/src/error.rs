//! The error type of this crate.

mod permission_hint;

use holdfast_core::{Code, ErrorKind, HasKind};
use std::{io, path::Path};

/// An error of this crate. Messages never contain secrets, because they are logged and sent to peers.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A file, socket or other operating system resource failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed, with the path or address.
        what: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The input is malformed or invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request is well-formed, but not allowed.
    #[error("{0}")]
    Denied(String),
    /// A certificate, signature or key failed verification.
    #[error("{0}")]
    Untrusted(String),
    /// Stored or transmitted data is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// A limit in `limits` was exceeded.
    #[error("{0}")]
    TooLarge(String),
    /// A forced failover has replaced the controller.
    #[error("{0}")]
    OldGeneration(String),
    /// The object already exists.
    #[error("{0}")]
    Conflict(String),
    /// This version does not support a format or feature.
    #[error("{0}")]
    Unsupported(String),
    /// No address answered.
    #[error("{0}")]
    Unavailable(String),
    /// The clocks of two machines differ too much for certificates to verify. The error disappears once they are
    /// corrected.
    #[error("{0}")]
    Clock(String),
    /// A bug in Holdfast or in a library.
    #[error("{0}")]
    Internal(String),
    /// Another error, with a specific hint.
    #[error("{error}")]
    Advised {
        /// The underlying error.
        error: Box<NetError>,
        /// How to fix the problem.
        hint: String,
    },
}

/// Result with [`NetError`].
pub type Result<T, E = NetError> = std::result::Result<T, E>;

impl NetError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    pub(crate) fn file(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| {
            let hint = match source.kind() {
                io::ErrorKind::PermissionDenied => permission_hint::owner_hint(path),
                _ => None,
            };
            let error = Self::io(format!("{verb} {}", path.display()))(source);
            match hint {
                Some(hint) => error.with_hint(hint),
                None => error,
            }
        }
    }

    /// Attaches a hint, replacing any previous one.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        let error = match self {
            Self::Advised { error, .. } => error,
            error => Box::new(error),
        };
        Self::Advised {
            error,
            hint: hint.into(),
        }
    }

    /// Returns a converter for errors of library calls that fail only because of a bug. `action` describes the call.
    pub(crate) fn internal<E: std::fmt::Display>(action: &str) -> impl FnOnce(E) -> Self {
        move |error| Self::Internal(format!("{action}: {error}"))
    }
}

impl HasKind for NetError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } if source.kind() == io::ErrorKind::AlreadyExists => ErrorKind::Conflict,
            Self::Io { source, .. } => ErrorKind::of_io(source),
            Self::Invalid(_) => ErrorKind::Invalid,
            Self::Denied(_) => ErrorKind::Denied,
            Self::Untrusted(_) => ErrorKind::Unauthenticated,
            Self::Corrupt(_) => ErrorKind::Corrupt,
            Self::TooLarge(_) => ErrorKind::TooLarge,
            Self::Conflict(_) => ErrorKind::Conflict,
            Self::Unsupported(_) => ErrorKind::Unsupported,
            Self::Unavailable(_) | Self::OldGeneration(_) | Self::Clock(_) => ErrorKind::Unavailable,
            Self::Internal(_) => ErrorKind::Internal,
            Self::Advised { error, .. } => error.kind(),
        }
    }

    fn code(&self) -> Option<Code> {
        match self {
            Self::Advised { error, .. } => error.code(),
            Self::OldGeneration(_) => Some(Code::OldGeneration),
            _ => None,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Advised { hint, .. } => Some(hint.clone()),
            _ => None,
        }
    }
}
