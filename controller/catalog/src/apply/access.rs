//! Commands for administrators, users, join tokens, approvals and the audit log.

mod admins;
mod approvals;
mod audit;
mod sensitive;
mod tokens;
mod users;
