//! The operator's side of a cluster: identity, keyring, connection and verified access to snapshots.
//!
//! The command line and the console share this library. It prints nothing: warnings are passed to [`Notices`].

#![forbid(unsafe_code)]

pub mod address;
pub mod cluster;
pub mod context;
pub mod data;
pub mod events;
pub mod format;
pub mod journal;
pub mod keyring;
pub mod latest;
pub mod location;
mod losses;
mod notice;
mod origins;
pub mod restore;
pub mod rows;
pub mod search;
mod streams;
pub mod time;
pub mod undo;

pub use notice::{Notice, Notices};
pub use streams::{open_journal, open_streams};
