//! Accepts connections, authenticates and authorises requests, and defines what a handler takes and returns.

pub(super) mod access;
pub(super) mod failure;
pub(super) mod guard;
mod login;
pub(super) mod page;
pub(super) mod server;
pub(super) mod session;
pub(super) mod shared;
