//! The catalog: what Raft decides. Records and commands, the pure `apply`, and the sled below it.
//!
//! **Architecture invariants.** `apply` reads nothing but the state and the entry: no clock, no
//! randomness, no order of a hash map. Every record is hashed into the catalog hash, so that two
//! nodes at one applied index can be compared. No per-file or per-chunk record is ever here.

pub mod access;
mod actor;
pub mod apply;
pub mod command;
mod database;
pub mod drills;
pub mod dump;
pub mod durable;
pub mod keys;
pub mod kv;
pub mod level;
pub mod model;
mod new_objects;
pub mod query;
pub mod recovery;
pub mod split;
pub mod store;

pub use crate::error::Refusal;
pub use command::{
    Actor, Command, NewFile, NewPage, NewSnapshot, PackOutcome, PackRegistration, Proposal, Reply,
    RewrittenPack,
};
pub use query::{CatalogView, Page, Queries};
