//! Backs up and restores sources of the kind `kubernetes`.

#![forbid(unsafe_code)]

mod agent;
mod client;
mod config;
mod restore;
mod source;

pub use holdfast_kubernetes_spec::KIND;

/// The driver of the kind.
pub struct Driver;

impl holdfast_engine::setup::SetupDriver for Driver {}
