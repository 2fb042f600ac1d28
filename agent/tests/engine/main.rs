//! Tests the backup engine on real directory trees, against a `Remote` that keeps packs in memory and verifies them as
//! a controller would.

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

mod concurrent_changes;
mod deltas;
mod fixture;
mod large_directories;
mod metadata;
mod read_obstacles;
mod streams;
mod trees;
mod uploads;
