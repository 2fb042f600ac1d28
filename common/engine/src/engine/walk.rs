//! Walks the directories of a source, compares them with the parent snapshot and builds the new tree.

pub(super) mod classify;
pub(super) mod directory;
pub(super) mod entries;
pub(super) mod generated;
pub(super) mod left_out;
pub(super) mod listing;
mod parent_entries;
pub(super) mod received;
mod report;
pub(super) mod section;
pub(super) mod sorted;
mod staged;
