//! The Holdfast agent, which runs as one process per host. It reads the data that its configuration allows, turns it
//! into encrypted packs and uploads them to the controllers.

#![forbid(unsafe_code)]

mod actions;
mod check;
mod check_config;
pub mod cli;
mod daemon;
mod discovery;
mod install_unit;
mod jobs;
mod join;
pub mod kinds;
mod on_change;
mod protect;
mod restore;
mod step_advice;
mod supervisor;
