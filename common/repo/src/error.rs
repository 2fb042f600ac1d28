//! Errors from encoding and decoding repository objects.

use holdfast_core::{ChunkId, Code, ErrorKind, HasKind};

/// An error of the repository engine. It never contains content, keys or names from inside a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepoError {
    /// The bytes are invalid or truncated.
    #[error("{what} is damaged: {why}")]
    Malformed {
        /// The structure that was being read.
        what: &'static str,
        /// The defect.
        why: &'static str,
    },
    /// Authenticated decryption failed: the blob is corrupt or the key is wrong.
    #[error("blob {0} cannot be decrypted: it is corrupt or the key is wrong")]
    NotAuthentic(ChunkId),
    /// The blob was decrypted, but its content does not match its ID.
    #[error("the content of blob {0} does not match its ID")]
    WrongContent(ChunkId),
    /// A signature or MAC is invalid.
    #[error("{what} failed authentication: {why}")]
    Forged {
        /// The object that was being verified.
        what: &'static str,
        /// Which check failed.
        why: &'static str,
    },
    /// The vault's keyring lacks the required epoch key.
    #[error(
        "the data is encrypted with key epoch {number}, which the client or agent that reads it does not have; see `holdfastctl key status`"
    )]
    UnknownKey {
        /// Number of the epoch key.
        number: u32,
    },
    /// The data is in a format that this version cannot safely interpret. Version fields are read before any checksum,
    /// so damage to them has the same effect.
    #[error(
        "{what} needs a newer version of this program, or is damaged (version {version}, flags {flags:#06x})"
    )]
    TooNew {
        /// The structure that was being read.
        what: &'static str,
        /// The structure's version.
        version: u16,
        /// The structure's must-understand bits.
        flags: u16,
    },
    /// A limit from `holdfast_core::limits` would be exceeded.
    #[error("{what} would exceed the limit of {limit}")]
    TooLarge {
        /// The object or quantity that is too large.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// A primitive such as the compressor or cipher failed, regardless of the data's meaning.
    #[error("{0} failed")]
    Primitive(&'static str),
}

impl HasKind for RepoError {
    fn code(&self) -> Option<Code> {
        matches!(self, Self::UnknownKey { .. }).then_some(Code::UnknownKey)
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Malformed { .. } | Self::NotAuthentic(_) | Self::WrongContent(_) => ErrorKind::Corrupt,
            Self::Forged { .. } => ErrorKind::Denied,
            Self::UnknownKey { .. } => ErrorKind::NotFound,
            Self::TooNew { .. } => ErrorKind::Unsupported,
            Self::TooLarge { .. } => ErrorKind::TooLarge,
            Self::Primitive(_) => ErrorKind::Internal,
        }
    }
}

/// Builds a `Malformed` error.
pub(crate) const fn malformed(what: &'static str, why: &'static str) -> RepoError {
    RepoError::Malformed { what, why }
}
