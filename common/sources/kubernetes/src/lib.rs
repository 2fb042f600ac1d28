//! Backup and restore of Kubernetes API objects, as untyped JSON, and of the contents of claims. All calls block.

#![forbid(unsafe_code)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        reason = "tests fail by panicking"
    )
)]

pub mod backup;
pub mod claims;
mod client;
mod config;
mod discovery;
mod error;
pub mod layout;
mod object;
mod references;
pub mod restore;
mod settings;
mod yaml;

pub use client::Client;
pub use config::ClusterConfig;
pub use error::{KubeError, Result};
pub use settings::{ClusterResources, KIND, Settings};
