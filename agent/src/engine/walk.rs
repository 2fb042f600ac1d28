//! Walks the directories of a source, compares them with the parent snapshot and builds the new tree.

mod build;
mod classify;
mod directory;
mod generated;
mod left_out;
mod listing;
mod old_entries;
mod section;
mod staged;
