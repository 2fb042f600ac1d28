//! What can go wrong between the wire and the domain.

mod permission_hint;

use holdfast_core::{ErrorKind, HasKind};
use std::{io, path::Path};

/// An error of this crate. Texts never contain secrets: they are logged and sent to peers.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A file, socket or other operating system resource failed.
    #[error("{what}: {source}")]
    Io {
        /// What was tried, with the path or address.
        what: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// Something given to us is malformed or makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// Well-formed, but not allowed.
    #[error("{0}")]
    Denied(String),
    /// A certificate, signature or key that does not show what it should.
    #[error("{0}")]
    Untrusted(String),
    /// Stored or carried bytes were changed.
    #[error("{0}")]
    Corrupt(String),
    /// Larger than a bound of `limits`.
    #[error("{0}")]
    TooLarge(String),
    /// Something exists already.
    #[error("{0}")]
    Conflict(String),
    /// A format or feature that this version does not know.
    #[error("{0}")]
    Unsupported(String),
    /// No address answered.
    #[error("{0}")]
    Unavailable(String),
    /// The clocks of two machines are too far apart for them to trust each other. It passes once they are right.
    #[error("{0}")]
    Clock(String),
    /// A defect of ours, or of a library that we rely on.
    #[error("{0}")]
    Internal(String),
    /// Another error, with what helps in this very case.
    #[error("{error}")]
    Advised {
        /// What went wrong.
        error: Box<NetError>,
        /// What to do about it.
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
            let keeper = match source.kind() {
                io::ErrorKind::PermissionDenied => permission_hint::keeper(path),
                _ => None,
            };
            let error = Self::io(format!("{verb} {}", path.display()))(source);
            match keeper {
                Some(keeper) => error.with_hint(keeper),
                None => error,
            }
        }
    }

    /// Adds what helps in this very case.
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

    /// For library calls that fail only through a defect, with what was tried.
    pub(crate) fn internal<E: std::fmt::Display>(what: &str) -> impl FnOnce(E) -> Self {
        move |error| Self::Internal(format!("{what}: {error}"))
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
            Self::Unavailable(_) | Self::Clock(_) => ErrorKind::Unavailable,
            Self::Internal(_) => ErrorKind::Internal,
            Self::Advised { error, .. } => error.kind(),
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Advised { hint, .. } => Some(hint.clone()),
            _ => None,
        }
    }
}
