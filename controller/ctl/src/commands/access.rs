//! Commands for identities, keys, approvals and the audit log.

mod admin;
pub(crate) mod approve;
mod audit;
mod certificates;
mod key;
mod token;
mod user;
