//! Child processes: running them as another user, and supervising their process groups.

#![forbid(unsafe_code)]

mod group;
mod network;
mod run_as;

pub use group::{ProcessGroup, spawn_group, supervise};
pub use network::Network;
pub use run_as::RunAs;
pub use rustix::process::Signal;
