//! The checks and preparations before a controller serves: its configuration, certificate and primary store.

mod certificate;
pub mod check;
mod moved;
pub mod open_store;
