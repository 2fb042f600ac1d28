//! The inputs of one engine run.

use crate::{limits::JobLimits, selection::Selection};
use holdfast_core::ChunkId;
use holdfast_repo::{RootTree, VaultKeys};
use std::{collections::HashSet, sync::Arc};

/// The inputs of one engine run.
pub struct Settings {
    /// The vault's keys.
    pub keys: Arc<VaultKeys>,
    /// The roots and rules that select the files to read.
    pub selection: Arc<Selection>,
    /// Trees of the parent snapshot.
    pub parent: Vec<RootTree>,
    /// Whether the parent snapshot was taken on this host. Only then does matching metadata show that a file is
    /// unchanged.
    pub is_parent_of_here: bool,
    /// The number of worker threads; at least 1.
    pub workers: usize,
    /// The compression levels.
    pub levels: Levels,
    /// Chunks that an earlier pass of this backup assumed to be stored, but that the controllers reported as missing
    /// when it tried to commit.
    pub missing: HashSet<ChunkId>,
    /// The job's resource limits, which may change during the run.
    pub limits: Arc<JobLimits>,
    /// Memory limits for directories with many entries.
    pub width: Width,
    /// Maximum number of chunks from which one segment of a file that is rewritten in place is assembled. With 1, a
    /// changed segment is always stored in full.
    pub segment_chunks: usize,
}

/// The zstd compression levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Levels {
    /// The level for content-defined chunks and for tree nodes.
    pub content: i32,
    /// The level for full segments of files that are rewritten in place. Later changes to them are stored as patches,
    /// at the `content` level.
    pub segments: i32,
}

/// Limits how much of a large directory is held in memory at once. The limits affect memory use and processing order,
/// but never the snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Width {
    /// Maximum number of entries per section, a run of consecutive entries that are processed together. Each directory
    /// on the current path has at most four open sections.
    pub section: usize,
    /// Maximum bytes of entry names that all open directories hold together. A directory whose names do not fit is
    /// listed more than once.
    pub names_held: usize,
}

impl Default for Width {
    fn default() -> Self {
        Self {
            section: SECTION_LEN,
            names_held: NAME_BYTES_MAX,
        }
    }
}

/// The default section length, which takes about 1.5 MiB of entries. Most directories fit in one section, and few nodes
/// of the parent snapshot are read twice because they span two sections.
const SECTION_LEN: usize = 4096;

/// Maximum bytes of names that all open directories hold together, about two million short names. A directory takes at
/// most half of the remainder, to leave memory for its subdirectories.
const NAME_BYTES_MAX: usize = 32 * 1024 * 1024;
