//! Reads and verifies the content of snapshots and journals, from the controllers or directly from a store.

pub(crate) mod ahead;
pub(crate) mod chunks;
pub(crate) mod content;
pub(crate) mod file_segments;
pub mod find;
pub mod journal;
pub mod ranges;
pub(crate) mod source;
pub(crate) mod stream;
pub mod tree;
pub mod verify;
pub mod walk;
pub mod wanted;
