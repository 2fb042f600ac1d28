//! Backs up and restores sources of the kind `volumes`.

#![forbid(unsafe_code)]

mod agent;
mod client;
pub mod config;
mod discovery;
mod protect;
pub mod restore;
mod restore_job;
mod setup;
pub mod source;

pub use holdfast_volumes_spec::KIND;

/// The driver of the kind.
pub struct Driver;
