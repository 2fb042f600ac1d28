//! The state of the directories that the deletion walks through.

use crate::{
    files::{listing::Listing, metadata::unlocked::Unlocked, name_collisions::NameCollisions},
    path::PathLink,
    read::wanted::Wanted,
};
use holdfast_core::ChunkId;
use std::os::fd::OwnedFd;

/// A directory that exists in both the snapshot and the target, while it is being compared.
pub(super) struct CommonDir {
    pub(super) handle: OwnedFd,
    pub(super) path: PathLink,
    pub(super) node: ChunkId,
    /// The paths below it that are selected for the restore.
    pub(super) wanted: Wanted,
    /// Its inode flags in the snapshot.
    pub(super) flags: u32,
    /// Its names in the snapshot, for a target that treats different spellings as equal. `None` until first use, and
    /// `Some(None)` if the target distinguishes all names.
    pub(super) collisions: Option<Option<NameCollisions>>,
    pub(super) depth: usize,
    pub(super) listing: Listing,
    /// Common subdirectories that remain to be entered, in reverse order.
    pub(super) subdirs: Vec<QueuedDir>,
    pub(super) is_scanned: bool,
}

/// A subdirectory that exists in both the snapshot and the target, and remains to be entered.
pub(super) struct QueuedDir {
    pub(super) name: Vec<u8>,
    pub(super) node: ChunkId,
    /// Whether the snapshot has no files in it.
    pub(super) is_empty: bool,
    pub(super) flags: u32,
    pub(super) wanted: Wanted,
}

/// A directory that is being emptied.
pub(super) struct DirInRemoval {
    pub(super) handle: OwnedFd,
    pub(super) listing: Listing,
    pub(super) name: Vec<u8>,
    pub(super) path: PathLink,
    /// Whether an entry in it is kept.
    pub(super) has_kept_entry: bool,
    /// Protection that was lifted to empty the directory, and is put back afterwards.
    pub(super) unlocked: Unlocked,
}

/// The outcome of trying to delete an entry.
pub(super) enum Removal {
    Removed,
    Kept,
    /// The entry is a directory, which must be emptied first.
    Entered(DirInRemoval),
}
