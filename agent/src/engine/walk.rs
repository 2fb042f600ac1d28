//! Walks the directories of a source, compares them with the parent snapshot and builds the new tree.

mod build;
pub(super) mod classify;
pub(super) mod directory;
pub(super) mod generated;
pub(super) mod left_out;
pub(super) mod listing;
mod old_entries;
pub(super) mod section;
mod staged;
