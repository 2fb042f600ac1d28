//! Backs up and restores sources of the kind `redis`.

#![forbid(unsafe_code)]

mod agent;
mod client;
mod config;
mod detect;
mod discovery;
mod events;
mod protect;
mod recovery_record;
pub mod restore;
mod setup;
mod source;
mod undo;

pub use holdfast_redis_spec::KIND;

/// The driver of the kind.
pub struct Driver;
