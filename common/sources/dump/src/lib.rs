//! Logical backups and restores of PostgreSQL, through `pg_dump`, `pg_restore` and `psql`.
//!
//! Queries also use `psql`, so that every connection has the same TLS and authentication behaviour.
//! All functions block.

#![forbid(unsafe_code)]

pub mod backup;
pub mod blocks;
pub mod changes;
mod client;
pub mod connection;
pub mod database;
mod error;
pub mod hosts;
pub mod manifest;
pub mod mask;
mod process;
pub mod provider;
pub mod roles;
mod selection;
mod server;
pub mod side_effects;
mod sql;
pub mod table;
mod toc;
pub mod undo;
mod watch;

pub use client::Client;
pub use connection::Tls;
pub use error::{DumpError, Result};
pub use holdfast_dump_spec::{Content, KIND, Settings};
pub use server::{Server, ServerConfig};
