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

mod run_as;

pub use run_as::{Network, RunAs};
