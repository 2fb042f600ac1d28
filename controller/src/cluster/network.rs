//! The connections and the protocol between members.

pub(super) mod listener;
pub(super) mod peers;
pub(super) mod protocol;
pub(super) mod service;
pub(super) mod transport;
