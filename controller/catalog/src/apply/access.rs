//! Commands for administrators, users, join tokens, approvals and the audit log.

pub(super) mod admins;
pub(super) mod approvals;
pub(super) mod audit;
pub(super) mod sensitive;
pub(super) mod tokens;
pub(super) mod users;
