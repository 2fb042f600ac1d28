//! Child processes: running them as another user, and supervising their process groups.

#![forbid(unsafe_code)]

mod group;
mod run_as;

pub use group::{ProcessGroup, spawn_group, supervise};
pub use run_as::{Network, RunAs};
pub use rustix::process::Signal;
