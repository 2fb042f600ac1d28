//! The services that agents and operators call, and who may call what.

pub mod agent;
pub mod authorise;
pub mod control;

// The released paths of these modules.
pub use crate::{fleet, maintenance, wire};
