//! The jobs that undo an accident in live data.

pub(super) mod files;
pub(crate) mod permission;
mod report;
pub(super) mod server;
