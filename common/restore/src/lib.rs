//! Fetch, verify, place: how content comes back, for agents, the command line, and recovery without
//! controllers.
//!
//! Nothing that is fetched is believed: every blob is authenticated and checked against its id, a
//! damaged one is looked for elsewhere, and what cannot be had right is an error, never wrong bytes.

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

mod allowed;
pub mod bounds;
mod chunks;
pub mod command;
mod content;
pub mod dump;
mod error;
mod excludes;
mod file_segments;
pub mod find;
pub mod git;
mod journal;
pub mod kubernetes;
pub mod latest;
pub mod logs;
mod path;
pub mod pattern;
mod place;
pub mod plan;
mod pool;
pub mod postgres;
mod progress;
mod read_back;
mod recover;
pub mod redis;
mod report;
pub mod restorer;
pub mod scratch_processes;
mod source;
mod stream;
mod target_dir;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tree;
mod verify;
mod walk;
mod wanted;

pub use allowed::AllowedTargets;
pub use chunks::{BlobOpener, ChunkReader};
pub use error::RestoreError;
pub use excludes::{Decision, ExcludeRules};
pub use journal::{Journal, JournalFile, JournalRoots, journal_content};
pub use path::{join_path, names, shown};
pub use place::{
    Layout, OnRemoval, Owners, Renumbered, RestoreOptions, check_selection, extra_paths, restore,
};
pub use progress::Progress;
pub use read_back::read_back;
pub use recover::{Cause, Gaps, RecoveredSnapshot, RecoveredVault, Recovery, Refused};
pub use report::{OwnerInDoubt, Problem, Problems, RestoreReport};
pub use source::{BlobSource, Fetched, GrpcSource, StoreSource};
pub use stream::{ExpiredRanges, StreamError, StreamReader, StreamRecords, StreamTail, TailState, read_tail};
pub use tree::{Change, Difference, DirPage, Snapshot, TreeEntry, compare, open_root};
pub use verify::{Verifier, VerifyReport};

/// Result with [`RestoreError`].
pub type Result<T, E = RestoreError> = std::result::Result<T, E>;
