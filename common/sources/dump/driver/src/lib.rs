//! Backs up and restores sources of the kind `postgres_dump`.

#![forbid(unsafe_code)]

mod agent;
pub mod client;
mod config;
mod events;
pub mod logical;
pub mod masked_copy;
mod protect;
pub mod restore;
mod setup;
mod source;
mod undo;

pub use holdfast_dump_spec::KIND;

/// The driver of the kind.
pub struct Driver;
