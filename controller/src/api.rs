//! The services that agents and operators call, and who may call what.

pub mod agent;
pub mod authorise;
pub mod control;
mod rules;
pub(crate) mod standard;

// The released paths of these modules.
pub use crate::{fleet, storage::maintenance, wire};
