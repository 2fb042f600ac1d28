//! The released exit codes other than 0. The numbers are not taken from the programs, so that a change fails the tests.

/// Any failure without a code of its own. From `wal fetch`, it means that the archive does not have the file.
pub const FAILURE: i32 = 1;
/// Invalid usage or input.
pub const INVALID: i32 = 2;
/// Some data could not be read or restored.
pub const PARTIAL: i32 = 3;
/// Problems or differences were found.
pub const FINDINGS: i32 = 4;
/// The requested object or recovery target does not exist.
pub const NOT_FOUND: i32 = 10;
/// The request conflicts with the current state.
pub const CONFLICT: i32 = 11;
/// Access is denied.
pub const DENIED: i32 = 12;
/// The controllers have no quorum.
pub const NO_QUORUM: i32 = 13;
/// A second person must approve the operation.
pub const APPROVAL_NEEDED: i32 = 14;
/// A WAL command failed, and PostgreSQL must not continue or retry.
pub const WAL_FATAL: i32 = 126;
/// The command was interrupted.
pub const INTERRUPTED: i32 = 130;
/// The process was killed by SIGKILL.
pub const KILLED: i32 = 137;
