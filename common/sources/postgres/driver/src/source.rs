//! Physical backups of PostgreSQL clusters: the files of a running server, and the WAL that makes them consistent.
//!
//! One session with the server stays open from the start of the backup until the snapshot is committed. If it ends for
//! any reason, including a crash of this process, the server leaves backup mode and releases the retained WAL.
//! `backup::take` shows the order of the steps. With `method: replication`, the server sends the files instead.
//! The code for PostgreSQL's formats is in `holdfast_postgres`; this module
//! queries servers and reads their files.

mod backup;
mod check;
mod connection;
pub mod hosts;
mod kind;
mod local;
mod login;
pub mod max_replay;
pub(crate) mod node;
pub mod patroni;
mod probe;
pub mod remote;
mod replicas;
pub mod rows;
mod server;
mod session;
mod socket;
mod stale_standby;
mod stream;
pub(crate) mod unlogged;
pub mod wal;

pub(crate) use backup::{BackupContext, standby::NOT_RECEIVING};
pub use backup::{
    BackupResources, FileCapture, Part, ServerIdentity, StoredBackup,
    manifest::{Manifest, ManifestTablespace},
    staging::Staging,
};
pub use check::CheckRequest;
pub use connection::LogicalConnection;
pub use holdfast_dump::connection::DEFAULT_PORT;
pub use holdfast_job::finding::Finding;
pub use local::{BackupRequest, check, identify_server, take};
pub(crate) use probe::Probe;
pub use server::backup_functions;
pub use session::{Session, column, server_error};
pub(crate) use stream::WalFollower;
pub use stream::{slot_name, test_login, will_confirm};
