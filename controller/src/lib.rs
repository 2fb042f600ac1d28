//! The controller: catalog, sessions, jobs and services of a Holdfast cluster.

#![forbid(unsafe_code)]

mod anomalies;
mod api;
pub mod cluster;
pub mod config;
mod data;
mod duties;
mod duty;
mod fleet;
mod health;
mod jobs;
mod lineage;
mod linked_data;
mod metrics;
mod period_report;
mod policies;
mod problems;
mod recovery;
mod replacement;
mod replay;
mod report_file;
mod retention;
mod scheduling;
mod scope;
mod secrets;
mod selection;
pub mod serve;
pub mod startup;
mod storage;
mod stream_tail;
#[cfg(test)]
mod tests;
mod wire;

pub use error::{Error, Result};
pub use holdfast_controller_catalog::{self as catalog, error, index, raft};

use holdfast_controller_catalog::blocking;
