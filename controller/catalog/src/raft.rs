//! Raft through openraft: the log, the state machine, and the node that others propose to.
//!
//! Elections and the transport between members are in `cluster`. Log and vote are durable before
//! they are acknowledged, snapshots are files of one applied index, `apply` is a pure function.

pub mod catalog;
pub mod frame;
pub mod log;
pub mod machine;
pub mod network;
pub mod node;
pub mod reserve;
pub mod storage;
pub mod time;
pub mod types;

pub use catalog::Catalog;
pub use node::{Node, NodeOptions};
