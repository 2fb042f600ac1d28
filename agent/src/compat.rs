//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "moved to `jobs::backup`")]
pub mod backup {
    pub use crate::jobs::backup::BackupOutcome as Done;
    pub use crate::jobs::backup::*;
}

#[deprecated(since = "0.2.0", note = "moved to `selection`")]
pub mod files {
    pub use holdfast_engine::selection::EntryAction as Fate;
    pub use holdfast_engine::selection::*;
}

#[deprecated(since = "0.2.0", note = "moved to `selection::git`")]
pub mod git {
    pub use holdfast_engine::config::git::RemoteConfig;
    pub use holdfast_engine::selection::git::*;
}

#[deprecated(since = "0.2.0", note = "moved to `sources::postgres`")]
pub mod postgres {
    pub use holdfast_driver_postgres::source::*;
    pub use holdfast_driver_postgres::source::{
        BackupRequest as Order, BackupResources as Held, CheckRequest as Asked, FileCapture as Passes,
        ServerIdentity as Looked, StoredBackup as Taken, identify_server as look,
    };
    pub use holdfast_engine::{
        config::postgres::{ClusterConfig, cluster_of, not_a_member, section_of},
        selection::postgres::{
            ClusterRules, RelationPages,
            pages::{ChecksumResult as Checked, DamagedPage, PageWatch},
        },
    };
}

#[deprecated(since = "0.2.0", note = "moved to `restore::job`")]
pub mod restore_job {
    pub use crate::restore::job::*;
}

#[deprecated(since = "0.2.0", note = "moved to `restore::service`")]
pub mod restore_service {
    pub use crate::jobs::restore_process::serve;
    pub use crate::restore::service::*;
}

#[deprecated(since = "0.2.0", note = "moved to `restore::test_restore`")]
pub mod test_restore {
    pub use crate::restore::test_restore::*;
}

#[deprecated(since = "0.2.0", note = "moved to `sources::postgres::wal`")]
pub mod wal {
    pub use holdfast_driver_postgres::source::wal::*;
}

/// Exported by `actions`.
pub(crate) mod in_actions {

    #[deprecated(since = "0.2.0", note = "moved to `config::actions`")]
    pub mod config {
        pub use holdfast_engine::config::actions::*;
    }
}

/// Exported by `sources`.
pub(crate) mod in_sources {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use holdfast_engine::config::{
        commands::{CommandConfig, HooksConfig, Interval},
        journald::JournaldConfig,
    };
}

/// Finds the PostgreSQL, Redis and Git servers and the data file systems of this host.
pub mod detect {
    pub use holdfast_driver_git::detect::{GitServer, git};
    pub use holdfast_driver_postgres::detect::{PostgresServer, postgres};
    pub use holdfast_driver_redis::detect::{RedisServer, redis};
    pub use holdfast_engine::detect::{FOUND_MAX, FileSystem, Owner, Scan, file_systems};
}
