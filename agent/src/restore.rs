//! Restores onto this host: restore jobs, test restores and drills, and the service that runs them in a separate process.

pub(crate) mod by_kind;
pub(crate) mod consent;
pub(crate) mod history;
pub(crate) mod host;
pub mod job;
mod replay;
pub mod service;
pub mod test_restore;
pub(crate) mod undo;
