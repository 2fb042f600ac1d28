//! Backs up and restores sources of the kind `postgres`.

#![forbid(unsafe_code)]

mod client;
pub mod config;
pub mod detect;
mod discovery;
pub mod events;
pub mod jobs;
mod protect;
pub mod restore;
pub mod selection;
mod setup;
pub mod source;
mod test_hooks;
mod wire;

pub use holdfast_postgres_spec::KIND;
pub use protect::{PostgresArgs, update_ignored_slots};
pub use wire::wire_spec;

/// The driver of the kind.
pub struct Driver;
