//! The parts of the agent that do not depend on a source kind: its configuration and state, the backup pipeline, the
//! journal writer, and the traits that each kind implements.

#![forbid(unsafe_code)]

pub mod blocking;
pub mod cancel;
mod cluster_sources;
pub mod config;
pub mod detect;
pub mod driver;
pub mod engine;
pub mod follow;
pub mod job_context;
pub mod journal;
pub mod lease;
pub mod limits;
pub mod remote;
pub mod resources;
pub mod restore;
pub mod restore_job;
pub mod running;
pub mod selection;
mod settled_stat;
pub mod setup;
pub mod sources;
pub mod sqlite;
pub mod state;
pub mod test_restore;
pub mod watcher;
