//! Errors for invalid PostgreSQL files, names, WAL positions and recovery settings.

use holdfast_core::{ErrorKind, HasKind};
use holdfast_job::wal::InvalidText;

/// Maximum number of characters of rejected input to quote in an error.
const QUOTED_MAX: usize = 80;

/// Errors of this crate. Quoted input is truncated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PgError {
    /// The data is malformed or truncated.
    #[error("{what} is damaged: {why}")]
    Malformed {
        /// The file or structure that was read.
        what: &'static str,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The data does not match its checksum.
    #[error(
        "{what} does not match its checksum (stored {stored:#010x}, computed {computed:#010x}): read it again, \
         the server may have been writing it"
    )]
    ChecksumWrong {
        /// The file.
        what: &'static str,
        /// The stored checksum.
        stored: u32,
        /// The checksum of the data that was read.
        computed: u32,
    },
    /// A text is not a valid value of the expected type.
    #[error("{text:?} is not {what}: {why}")]
    NotOne {
        /// The expected type of value.
        what: &'static str,
        /// The rejected text, truncated.
        text: String,
        /// Why it is invalid.
        why: &'static str,
    },
    /// The data was written by an unsupported PostgreSQL version.
    #[error("{what} has an unsupported version ({found}): PostgreSQL 13 to 19 are supported")]
    UnknownVersion {
        /// The file or structure that was read.
        what: &'static str,
        /// The version that it states.
        found: String,
    },
    /// The data is intact, but its PostgreSQL cluster, WAL position, or page or segment size is not the expected one.
    #[error("{what} does not match: its {field} is {found}, but {expected} was expected")]
    Foreign {
        /// The file or structure that was checked.
        what: String,
        /// The field that differs.
        field: &'static str,
        /// The field's actual value.
        found: String,
        /// The expected value.
        expected: String,
    },
    /// A position is not in the history of the requested timeline.
    #[error(
        "{at} on timeline {timeline} is not in the history of timeline {target}, which branched off at \
         {left}: choose a snapshot from before that, or another timeline"
    )]
    NotInHistory {
        /// The position.
        at: crate::Lsn,
        /// The timeline of the position.
        timeline: crate::TimelineId,
        /// The timeline to reach.
        target: crate::TimelineId,
        /// Where the target's history branches off `timeline`; zero if it never included that timeline.
        left: crate::Lsn,
    },
    /// A limit from `holdfast_core::limits` would be exceeded.
    #[error("{what} would exceed the limit of {limit}")]
    TooLarge {
        /// The item that is too large.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// Settings that contradict each other, or that the server would misinterpret.
    #[error("cannot use {what}: {why}")]
    Refused {
        /// The setting.
        what: &'static str,
        /// The reason, and how to correct the setting.
        why: &'static str,
    },
}

impl From<InvalidText> for PgError {
    fn from(error: InvalidText) -> Self {
        invalid_text(error.what, &error.text, error.advice)
    }
}

impl HasKind for PgError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Malformed { .. } | Self::ChecksumWrong { .. } => ErrorKind::Corrupt,
            Self::NotOne { .. } | Self::Refused { .. } => ErrorKind::Invalid,
            Self::UnknownVersion { .. } => ErrorKind::Unsupported,
            Self::Foreign { .. } | Self::NotInHistory { .. } => ErrorKind::Conflict,
            Self::TooLarge { .. } => ErrorKind::TooLarge,
        }
    }
}

/// Builds a `Malformed` error.
pub(crate) const fn malformed(what: &'static str, why: &'static str) -> PgError {
    PgError::Malformed { what, why }
}

/// Builds a `NotOne` error, truncating the text.
pub(crate) fn invalid_text(what: &'static str, text: &str, why: &'static str) -> PgError {
    PgError::NotOne {
        what,
        text: text.chars().take(QUOTED_MAX).collect(),
        why,
    }
}

/// Rejects input that exceeds its size limit. Call it before parsing.
pub(crate) fn check_limit(what: &'static str, len: usize, limit: usize) -> Result<(), PgError> {
    if len > limit {
        Err(PgError::TooLarge { what, limit })
    } else {
        Ok(())
    }
}
