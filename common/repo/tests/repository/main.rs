//! Tests of the engine from outside: golden files, whole-pipeline properties, and damage.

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

mod golden;
mod golden_additions;
mod mutations;
mod pipeline;
mod random;
mod samples;
mod streams;
mod trees;
