//! The checks and preparations before a controller serves: its configuration, certificate and primary store.

pub(crate) mod bucket_file;
pub(crate) mod certificate;
pub mod check;
pub(crate) mod moved;
pub mod open_store;
