//! Commands for identities, keys, approvals and the audit log.

pub(crate) mod admin;
pub(crate) mod agent;
pub(crate) mod approve;
pub(crate) mod audit;
pub(super) mod certificates;
pub(crate) mod custody;
pub(crate) mod key;
mod source_members;
pub(crate) mod token;
pub(crate) mod user;
