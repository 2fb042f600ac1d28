//! Tests of the repository format through its public API: golden files, pipeline round trips and corrupted input.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "tests print their seeds and measurements"
)]

mod golden;
mod golden_additions;
mod mutations;
mod pipeline;
mod random;
mod samples;
mod streams;
mod trees;
