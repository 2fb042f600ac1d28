//! The controller: catalog, sessions, jobs and services of a Holdfast cluster.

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

mod anomalies;
pub mod api;
mod blocking;
pub mod catalog;
mod certificate;
pub mod check;
pub mod cluster;
pub mod config;
pub mod copies;
pub mod data;
mod drills;
pub mod duties;
pub mod duty;
pub mod error;
pub mod fleet;
pub mod gauges;
pub mod gc;
pub mod health;
pub mod index;
pub mod ingest;
pub mod jobs;
mod key_epoch;
pub mod maintenance;
mod moved;
mod object;
pub mod open_store;
pub mod plans;
mod policies;
pub mod raft;
pub mod recovery;
pub mod recovery_restore;
mod root_damage;
mod scope;
mod selection;
pub mod serve;
pub mod session;
pub mod sites;
pub mod stream_tail;
pub mod tail_spans;
pub mod upkeep;
pub mod verify;
pub mod wire;

pub use error::{Error, Result};
