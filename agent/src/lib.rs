//! The agent: one process per host, which reads what its configuration allows, turns it into
//! sealed packs and hands them to the controllers.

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

pub mod actions;
pub mod backup;
pub mod check;
pub mod cli;
pub mod config;
pub mod daemon;
pub mod engine;
mod error;
pub mod files;
pub mod follow;
pub mod git;
pub mod install_unit;
pub mod jobs;
pub mod join;
pub mod journal;
mod lease;
pub mod limits;
mod on_change;
pub mod postgres;
pub mod remote;
pub mod restore_job;
pub mod restore_service;
mod source_restore;
pub mod sources;
pub mod state;
mod supervisor;
pub mod test_restore;
pub mod wal;

pub use error::{AgentError, Result};
