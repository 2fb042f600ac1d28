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

mod deltas;
mod hard_to_read;
mod host;
mod live;
mod metadata;
mod sending;
mod streams;
mod trees;
mod wide;
