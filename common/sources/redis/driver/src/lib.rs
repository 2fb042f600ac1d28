//! Backs up and restores sources of the kind `redis`.

#![forbid(unsafe_code)]

mod agent;
mod client;
pub mod detect;
mod discovery;
pub mod events;
mod protect;
pub mod restore;
mod setup;
pub mod source;
mod undo;

pub use holdfast_redis_spec::KIND;

/// The driver of the kind.
pub struct Driver;
