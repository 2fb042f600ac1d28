//! Streaming replication: its messages, its start position, and the segments that it produces.

mod replication;
mod start;
mod streamed;
