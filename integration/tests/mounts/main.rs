//! End-to-end tests that mount their own file systems, and therefore need root or FUSE.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "tests and measurements print their results"
)]

mod agent_socket;
mod discovery;
mod full_disk;
mod full_store_stream;
mod left_out;
mod odd_targets;
mod power_cut;
mod units;
