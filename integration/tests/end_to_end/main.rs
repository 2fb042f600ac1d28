//! Tests on real processes, a module for each promise. One program for all: each further one would link everything again.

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

mod controllers;
mod faults;
mod files;
mod interfaces;
mod jobs;
mod monitoring;
mod postgres;
mod recovery;
mod security;
mod sources;
mod stores;
mod streams;
