//! Tests on real processes that mount file systems of their own: they need root or FUSE.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "tests and measurements tell what they saw"
)]

mod agent_socket;
mod full_disk;
mod left_out;
mod odd_targets;
mod power_cut;
mod units;
