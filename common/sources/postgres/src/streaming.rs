//! Streaming replication: its messages, its start position, and the segments that it produces.

pub(crate) mod replication;
pub(crate) mod start;
pub(crate) mod streamed;
