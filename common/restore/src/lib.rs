//! Every restore under one name: re-exports `holdfast-restore-core` and the restore code of each source kind.

#![forbid(unsafe_code)]

pub mod origin;

pub use holdfast_driver_bucket::restore as bucket;
pub use holdfast_driver_command::restore as command;
pub use holdfast_driver_dump::{client as logical, restore as dump};
pub use holdfast_driver_git::restore as git;
pub use holdfast_driver_kubernetes::restore as kubernetes;
pub use holdfast_driver_logs::restore as logs;
pub use holdfast_driver_postgres::restore as postgres;
pub use holdfast_driver_redis::restore as redis;
pub use holdfast_driver_volumes::restore as volumes;
pub use holdfast_restore_core::*;

/// Finds likely accidents in WAL, Redis streams and file snapshots.
pub mod events {
    pub use holdfast_driver_postgres::events::{
        WalStop, find_incident, locate_in_wal, scan_wal, scan_wal_cached,
    };
    pub use holdfast_driver_redis::events::{flush_time, scan_stream};
    pub use holdfast_restore_core::events::*;
}

/// Undoes an event in live data, and keeps the changes that were made since.
pub mod undo {
    pub use holdfast_driver_dump::undo as postgres;
    pub use holdfast_restore_core::undo::*;
}
