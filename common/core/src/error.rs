//! Error kinds, and the table that maps them to gRPC status codes and exit codes.

use crate::Code;
use serde::{Deserialize, Serialize};

/// A coarse classification of errors; enough for a caller to decide what to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorKind {
    /// The request is invalid; retrying cannot help.
    Invalid,
    /// The requested object does not exist.
    NotFound,
    /// The request conflicts with the current state (already exists, already running).
    Conflict,
    /// The caller lacks permission.
    Denied,
    /// The caller is not authenticated.
    Unauthenticated,
    /// The session's lease has expired or its fencing token is stale; open a new session.
    Fenced,
    /// A peer or the network is temporarily unavailable; retry.
    Unavailable,
    /// The controllers have no quorum; retry when enough of them are online.
    NoQuorum,
    /// A second person must approve first.
    ApprovalNeeded,
    /// Stored data is corrupt.
    Corrupt,
    /// The destination has no free space.
    NoSpace,
    /// A limit in `limits` would be exceeded.
    TooLarge,
    /// The operation exceeded its deadline.
    Timeout,
    /// The operation was cancelled.
    Interrupted,
    /// The operation finished, but part of it failed.
    Partial,
    /// A check completed and found problems.
    Findings,
    /// This version does not support it (newer format, missing feature).
    Unsupported,
    /// An operating system error (I/O error, permission on a local file).
    Io,
    /// A bug in Holdfast.
    Internal,
}

/// Where a fault arose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// In this process, or in its connection to the controllers.
    Local,
    /// A controller responded with it.
    Controller,
    /// In a server or program that is backed up, restored into or called.
    External,
}

/// An error on whose variants callers match. It converts to a [`Fault`](crate::Fault).
pub trait HasKind: std::error::Error {
    /// The kind of this error.
    fn kind(&self) -> ErrorKind;

    /// A remedy for this specific error. It cannot be derived from the kind, because only the failing code knows the
    /// cause.
    fn hint(&self) -> Option<String> {
        None
    }

    /// See [`Fault::code`](crate::Fault::code).
    fn code(&self) -> Option<Code> {
        None
    }

    /// Where this error arose.
    fn origin(&self) -> Origin {
        Origin::Local
    }
}

/// One row per kind: the kind, its wire name, its gRPC status code and its exit code.
const TABLE: &[(ErrorKind, &str, i32, u8)] = &[
    (ErrorKind::Invalid, "invalid", 3, 2),
    (ErrorKind::NotFound, "not-found", 5, 10),
    (ErrorKind::Conflict, "conflict", 6, 11),
    (ErrorKind::Denied, "denied", 7, 12),
    (ErrorKind::Unauthenticated, "unauthenticated", 16, 12),
    (ErrorKind::Fenced, "fenced", 9, 1),
    (ErrorKind::Unavailable, "unavailable", 14, 1),
    (ErrorKind::NoQuorum, "no-quorum", 14, 13),
    (ErrorKind::ApprovalNeeded, "approval-needed", 9, 14),
    (ErrorKind::Corrupt, "corrupt", 15, 1),
    (ErrorKind::NoSpace, "no-space", 8, 1),
    (ErrorKind::TooLarge, "too-large", 8, 1),
    (ErrorKind::Timeout, "timeout", 4, 1),
    (ErrorKind::Interrupted, "interrupted", 1, 130),
    (ErrorKind::Partial, "partial", 2, 3),
    (ErrorKind::Findings, "findings", 2, 4),
    (ErrorKind::Unsupported, "unsupported", 12, 1),
    (ErrorKind::Io, "io", 2, 1),
    (ErrorKind::Internal, "internal", 13, 1),
];

impl ErrorKind {
    fn row(self) -> &'static (ErrorKind, &'static str, i32, u8) {
        // Every kind has a row (tested below); the last row is a safe fallback.
        TABLE
            .iter()
            .find(|row| row.0 == self)
            .unwrap_or(&TABLE[TABLE.len() - 1])
    }

    /// Name on the wire and in JSON output; stable.
    pub fn as_str(self) -> &'static str {
        self.row().1
    }

    /// gRPC status code (numbers as in the gRPC specification).
    pub fn grpc_code(self) -> i32 {
        self.row().2
    }

    /// Process exit code; stable.
    pub fn exit_code(self) -> u8 {
        self.row().3
    }

    /// Parses a wire name.
    pub fn from_wire(name: &str) -> Option<Self> {
        TABLE.iter().find(|row| row.1 == name).map(|row| row.0)
    }

    /// The most likely kind for a bare gRPC status code, as sent by a peer other than Holdfast.
    pub fn from_grpc_code(code: i32) -> Self {
        TABLE
            .iter()
            .find(|row| row.2 == code)
            .map_or(Self::Internal, |row| row.0)
    }

    /// Whether the same call may succeed later without intervention.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Unavailable | Self::NoQuorum | Self::Timeout)
    }

    /// The kind of an operating system error.
    pub fn of_io(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => Self::NoSpace,
            std::io::ErrorKind::NotFound => Self::NotFound,
            _ => Self::Io,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_exactly_one_row() {
        for (kind, name, _, _) in TABLE {
            assert_eq!(kind.row().0, *kind);
            assert_eq!(ErrorKind::from_wire(name), Some(*kind));
            assert_eq!(
                TABLE
                    .iter()
                    .filter(|row| row.0 == *kind || row.1 == *name)
                    .count(),
                1
            );
        }
        // `Internal` is declared last, so its discriminant gives the number of kinds.
        assert_eq!(TABLE.len(), ErrorKind::Internal as usize + 1);
    }

    /// Scripts and programs have relied on these values since the first release. Kinds may be added, but none of these
    /// may change.
    #[test]
    fn released_names_and_codes_do_not_change() {
        let released = "invalid 3 2, not-found 5 10, conflict 6 11, denied 7 12, unauthenticated 16 12, fenced 9 1, \
            unavailable 14 1, no-quorum 14 13, approval-needed 9 14, corrupt 15 1, no-space 8 1, too-large 8 1, \
            timeout 4 1, interrupted 1 130, partial 2 3, findings 2 4, unsupported 12 1, io 2 1, internal 13 1";
        for released in released.split(", ") {
            let name = released.split(' ').next().unwrap_or_default();
            let kind = ErrorKind::from_wire(name).expect(name);
            let now = format!(
                "{kind} {} {}",
                kind.grpc_code(),
                kind.exit_code(),
                kind = kind.as_str()
            );
            assert_eq!(now, released);
        }
    }
}
