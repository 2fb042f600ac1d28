//! Fetches, verifies and restores snapshot content. Used by agents, by the command line, and for offline restores
//! without a controller.
//!
//! Fetched data is never trusted. Every blob is authenticated and checked against its ID, and another copy is tried if
//! it is corrupt. Data that cannot be verified causes an error, never wrong bytes.

#![forbid(unsafe_code)]

pub mod allowed;
pub mod bounds;
pub mod client;
pub mod command;
pub mod endpoint;
pub mod error;
pub mod events;
mod excludes;
pub mod files;
pub mod fuse;
pub mod latest;
pub mod mount;
mod offline;
pub mod overlay;
pub mod owned_dir;
pub mod path;
pub mod pattern;
pub mod plan;
mod pool;
mod problem;
mod progress;
pub mod read;
pub mod replay;
pub mod report;
pub mod restorer;
pub mod scratch_processes;
pub mod server_files;
pub mod sqlite;
pub mod target_dir;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod undo;

pub use allowed::AllowedTargets;
pub use error::{RestoreError, stream::StreamError};
pub use excludes::{Decision, ExcludeRules};
pub use files::{
    Layout, OnRemoval, Owners, Renumbered, RestoreOptions, extra_paths, read_back::read_back, restore,
};
pub use offline::{
    Cause, Export, ExportedFindings, ExportedKeys, Gaps, LostSnapshot, OfflineRepository, RecordsDefect,
    RecoveredSnapshot, RecoveredVault, Refused, SnapshotFindings, VerifiedExport,
};
pub use path::{join_path, names, shown};
pub use problem::Problem;
pub use progress::Progress;
pub use read::{
    chunks::{BlobOpener, ChunkReader},
    find,
    journal::{DerivedFiles, GrpcJournalRoots, Journal, JournalFile, JournalRoots, journal_content},
    source::{BlobSource, Fetched, GrpcSource, Interruption, StoreSource},
    stream::{ExpiredRanges, StreamReader, StreamRecords, StreamTail, TailState, read_tail},
    tree::{Change, Difference, DirPage, Snapshot, TreeEntry, compare, open_root},
    verify::{Verifier, VerifyReport},
};
pub use report::{OwnerInDoubt, Problems, RestoreReport, list_first};

/// Result with [`RestoreError`].
pub type Result<T, E = RestoreError> = std::result::Result<T, E>;

/// The environment variable that Holdfast's container image sets.
pub const CONTAINER_VARIABLE: &str = "HOLDFAST_IN_CONTAINER";

/// The tree by which a physical PostgreSQL snapshot is recognised, because it records no kind.
pub const POSTGRES_DATA_TREE: &str = "/postgresql/data";
