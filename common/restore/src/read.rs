//! Reads and verifies the content of snapshots and journals, from the controllers or directly from a store.

mod chunks;
mod content;
mod file_segments;
pub mod find;
mod journal;
mod source;
mod stream;
mod tree;
mod verify;
mod walk;
mod wanted;
