//! The controller's error type.

use holdfast_core::{Code, ErrorKind, HasKind};
use holdfast_net::NetError;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// A controller error. Each message states what failed, why, and what to do next.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The catalog or request validation refused the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The named object is outside the vaults of the user, who must not learn whether it exists.
    #[error("there is no {0} in your vaults")]
    OutOfScope(String),
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// Present-tense verb, for example "open".
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Stored data is corrupt.
    #[error("{what} is damaged: {why}")]
    Corrupt {
        /// The damaged object.
        what: String,
        /// How the damage was detected, and what to do next.
        why: String,
    },
    /// This node cannot answer now, but another node may.
    #[error("the catalog is not available: {0}; try again")]
    Unavailable(String),
    /// A store operation failed.
    #[error(transparent)]
    Store(#[from] holdfast_store::StoreError),
    /// Repository data is invalid.
    #[error(transparent)]
    Repo(#[from] holdfast_repo::RepoError),
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// A bug in the controller.
    #[error("internal error: {0}")]
    Internal(String),
}

impl Error {
    /// Creates a refusal.
    pub fn refused(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self::Refused(Refusal::new(kind, text))
    }

    /// Refuses a request that is invalid.
    pub fn invalid(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::Invalid, text)
    }

    /// Refuses a request that names an object that does not exist.
    pub fn not_found(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::NotFound, text)
    }

    /// Refuses a request that conflicts with the current state.
    pub fn conflict(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::Conflict, text)
    }

    /// Refuses a request that the caller is not permitted to make.
    pub fn denied(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::Denied, text)
    }

    /// Refuses a request that would exceed a limit.
    pub fn too_large(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::TooLarge, text)
    }

    /// Refuses a request that needs more free space than there is.
    pub fn no_space(text: impl Into<String>) -> Self {
        Self::refused(ErrorKind::NoSpace, text)
    }

    /// Creates an I/O error with its action and path.
    pub fn io(action: &'static str, path: &Path, source: std::io::Error) -> Self {
        Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    /// Creates an error for the damaged object `what`.
    pub fn corrupt(what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Corrupt {
            what: what.into(),
            why: why.into(),
        }
    }
}

impl HasKind for Error {
    fn code(&self) -> Option<Code> {
        matches!(self, Self::OutOfScope(_)).then_some(Code::OutOfScope)
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::OutOfScope(_) => ErrorKind::NotFound,
            Self::Refused(refusal) => refusal.kind,
            Self::Io { source, .. } => ErrorKind::of_io(source),
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::Unavailable(_) => ErrorKind::Unavailable,
            Self::Store(error) => error.kind(),
            Self::Repo(error) => error.kind(),
            Self::Config(_) => ErrorKind::Invalid,
            Self::Internal(_) => ErrorKind::Internal,
        }
    }
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Converts a `NetError` to a controller error of the same kind.
pub fn from_net_error(error: NetError) -> Error {
    Error::refused(error.kind(), error.to_string())
}

/// The reason why the catalog refused a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The category of the error.
    pub kind: ErrorKind,
    /// A message for the user: what failed, why, and what to do next.
    pub text: String,
}

impl Refusal {
    /// Creates a refusal of the given kind.
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
        }
    }
}
