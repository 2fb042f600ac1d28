//! Redis and Valkey: file formats, server discovery and the client side of backups and restores.
//!
//! The `redis` crate encodes commands and parses replies. It cannot receive an RDB transfer, so this
//! crate owns the socket. All I/O is blocking, has a timeout and can be cancelled.

#![forbid(unsafe_code)]

pub mod aof;
pub mod cluster;
mod config;
mod connection;
mod databases;
mod error;
pub mod flushes;
pub mod guard;
pub mod history;
mod info;
pub mod isolation;
pub mod link;
pub mod manifest;
mod migration;
pub mod rdb;
pub mod replay;
pub mod replicas;
pub mod replication;
pub mod scan;
pub mod sentinel;
pub mod splitter;
pub mod topology;
mod transport;
pub mod upstream;
mod version;

pub use config::{Address, InstanceConfig};
pub use connection::{Client, Connection};
pub use error::{RedisError, Result};
pub use holdfast_redis_spec::{KIND, Method, ReadFrom, Settings};
pub use info::Info;
pub use redis::cmd;
pub use version::{Product, ServerVersion};
