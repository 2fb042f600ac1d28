//! Backup and restore of Kubernetes API objects, as untyped JSON, and of the contents of claims. All calls block.

#![forbid(unsafe_code)]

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
mod yaml;

pub use client::Client;
pub use config::ClusterConfig;
use holdfast_kubernetes_spec as settings;

pub use holdfast_kubernetes_spec::{ClusterResources, KIND, Settings};
