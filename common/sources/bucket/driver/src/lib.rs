//! Backs up and restores sources of the kind `bucket`.

#![forbid(unsafe_code)]

mod client;
mod config;
mod restore;
mod source;

pub use holdfast_bucket_spec::KIND;

/// The driver of the kind.
pub struct Driver;

impl holdfast_engine::setup::SetupDriver for Driver {}
