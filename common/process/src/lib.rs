//! Child processes: running them as another user, and supervising their process groups.

#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        reason = "tests fail by panicking"
    )
)]

mod group;
mod run_as;

pub use group::{ProcessGroup, spawn_group, supervise};
pub use run_as::{Network, RunAs};
pub use rustix::process::Signal;
