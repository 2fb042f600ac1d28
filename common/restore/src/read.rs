//! Reads and verifies the content of snapshots and journals, from the controllers or directly from a store.

pub(crate) mod chunks;
pub(crate) mod content;
pub(crate) mod file_segments;
pub mod find;
pub(crate) mod journal;
pub(crate) mod ranges;
pub(crate) mod source;
pub(crate) mod stream;
pub(crate) mod tree;
pub(crate) mod verify;
pub(crate) mod walk;
pub(crate) mod wanted;
