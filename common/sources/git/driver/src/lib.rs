//! Backs up and restores sources of the kind `git`.

#![forbid(unsafe_code)]

mod client;
mod config;
mod detect;
mod protect;
pub mod restore;
mod setup;
mod source;

pub use holdfast_git_spec::KIND;

/// The driver of the kind.
pub struct Driver;
