//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "moved to `jobs::backup`")]
pub mod backup {
    pub use crate::jobs::backup::BackupOutcome as Done;
    pub use crate::jobs::backup::*;
}

#[deprecated(since = "0.2.0", note = "moved to `selection`")]
pub mod files {
    pub use crate::selection::EntryAction as Fate;
    pub use crate::selection::*;
}

#[deprecated(since = "0.2.0", note = "moved to `selection::git`")]
pub mod git {
    pub use crate::config::git::RemoteConfig;
    pub use crate::selection::git::*;
}

#[deprecated(since = "0.2.0", note = "moved to `sources::postgres`")]
pub mod postgres {
    pub use crate::sources::postgres::*;
    pub use crate::{
        config::postgres::{ClusterConfig, cluster_of, not_a_member, section_of},
        selection::postgres::{
            ClusterRules, RelationPages,
            pages::{ChecksumResult as Checked, DamagedPage, PageWatch},
        },
        sources::postgres::{
            BackupRequest as Order, BackupResources as Held, CheckRequest as Asked, FileCapture as Passes,
            ServerIdentity as Looked, StoredBackup as Taken, identify_server as look,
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
    pub use crate::sources::postgres::wal::*;
}

/// Exported by `actions`.
pub(crate) mod in_actions {

    #[deprecated(since = "0.2.0", note = "moved to `config::actions`")]
    pub mod config {
        pub use crate::config::actions::*;
    }
}

/// Exported by `limits`.
pub(crate) mod in_limits {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::limits::WorkerGuard as Working;
}

/// Exported by `sources`.
pub(crate) mod in_sources {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::config::{
        commands::{CommandConfig, HooksConfig, Interval},
        journald::JournaldConfig,
    };
}
