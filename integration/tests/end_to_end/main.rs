//! End-to-end tests with real processes, one module per area.
//!
//! All modules share one test binary, because each additional binary would link everything again.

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

mod controllers;
mod faults;
mod files;
mod interfaces;
mod jobs;
mod monitoring;
mod postgres;
mod recovery;
mod released_data;
mod security;
mod sources;
mod stores;
mod streams;
