//! What a job is asked to do, and what it reports. The client, the controller and the agent share these types.

#![forbid(unsafe_code)]

pub mod event;
pub mod finding;
pub mod gap;
pub mod masked;
pub mod restore;
pub mod stored;
pub mod undo;
pub mod wal;
