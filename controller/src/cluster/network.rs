//! The connections and the protocol between members.

mod listener;
mod peers;
mod protocol;
mod service;
mod transport;
