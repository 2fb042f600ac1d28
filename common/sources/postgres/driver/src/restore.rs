//! Restores a physical PostgreSQL backup to a data directory from which a server can start.
//!
//! The snapshot has these trees:
//!
//! - [`DATA`]: the data directory, without `global/pg_control` and the content of `pg_wal`.
//! - [`TABLESPACES`]`/OID`: the content of each tablespace's location.
//! - [`WAL`]: the WAL that makes the backup consistent.
//! - [`BACKUP`]: `backup.json`, `backup_label`, `tablespace_map` if there are tablespaces, `pg_control`, and
//!   configuration from outside the data directory ([`SavedConfig`]).
//!
//! The restore gives three guarantees:
//!
//! - A server never starts from an incomplete directory. `global/pg_control`, which a server requires, is
//!   written last, once everything else is durable.
//! - An unintended cluster is never overwritten. The targets are inspected before anything is written.
//! - A copy cannot interfere with the original. Its `postgresql.auto.conf` isolates it, unless it is a standby
//!   or is restored for production ([`ServerRole`]).
//!
//! `inspect` examines the targets, `plan` decides without I/O, and `apply` writes through directory handles,
//! like every restore.

mod apply;
mod backup;
mod data_dir;
pub(crate) mod error;
mod files;
pub mod instant;
mod job_spec;
mod locked_data_dir;
mod manifest;
mod marker;
mod node_settings;
mod plan;
mod saved_config;
mod server;
pub(crate) mod service;
mod settings;
mod summary;
mod trial;
mod wal;

pub use crate::restore::error::program_dirs::package_bin_dirs;
pub use apply::{Note, PostgresReport};
pub use backup::Backup;
pub use data_dir::DataDir;
pub use error::{PostgresError, space_shortfall::SpaceShortfall};
pub use holdfast_process::{Network, RunAs};
pub use job_spec::recovery_spec;
pub use manifest::{DamagedBlock, Manifest, Tablespace};
pub use plan::{
    Plan, StartMode, TablespaceTarget,
    prerequisites::{MissingFile, describe_missing, missing_files},
};
pub use saved_config::{ConfigPaths, SavedConfig};
pub use server::copy::{PromoteArgs, Published, connect_command};
pub use server::scratch::SUPERUSER as SCRATCH_SUPERUSER;
pub use server::scratch::{ScratchServer, Stop};
pub use server::{
    ServerState, Start, Started, Starting, Until, preload::preloaded_extensions, programs, scratch_settings,
    start,
};
pub use trial::{StartTrial, TrialReport, try_start};
pub(crate) use wal::generations::{Part, lineage_of};
pub use wal::streamed_files::WalJournal;
pub use wal::{
    generations::{SurvivingHistory, continuations},
    recovery::{NO_ARCHIVE, RecoverTo, RecoveryPath, SegmentSet, covered_until, find_recovery_path},
    standby_gap::{StandbyGap, StandbyPosition, standby_gap},
    timelines::followed,
};

pub use holdfast_core::Generation;
pub use holdfast_postgres::{
    Lineage, Lsn, RETURN_TO_PRODUCTION, Recovery, RecoveryMode, RecoveryTarget, Segment, ServerRole,
    TargetAction, TargetTimeline, TimelineContents, TimelineHistory, TimelineId, contents,
};

use holdfast_restore::{AllowedTargets, RestoreOptions, Result, Snapshot, read::verify::CancelOnDrop};
use std::{ffi::OsString, path::PathBuf, sync::Arc};

/// The path of the data directory's tree.
pub const DATA: &str = holdfast_restore::POSTGRES_DATA_TREE;
/// The parent path of the tablespace trees, each of which is named by its OID.
pub const TABLESPACES: &str = "/postgresql/tablespaces";
/// The path of the tree with WAL segments and timeline histories.
pub const WAL: &str = "/postgresql/wal";
/// The path of the tree with the backup's metadata.
pub const BACKUP: &str = "/postgresql/backup";

/// The file that marks a data directory whose restore has not finished.
pub const UNFINISHED_MARKER: &str = marker::NAME;

/// The parameters of a cluster restore.
#[derive(Debug, Clone)]
pub struct Request {
    /// The absolute path of the data directory to create.
    pub dir: PathBuf,
    /// New locations of tablespaces: `OID=DIR`, `NAME=DIR` or `LOCATION=DIR`.
    pub tablespaces: Vec<OsString>,
    /// Allows the data directory to contain an unfinished restore, or an older state, of the same cluster.
    pub in_place: bool,
    /// The recovery target. With `None`, the server recovers to the end of the backup and gets no recovery settings.
    pub recover_to: Option<RecoverTo>,
    /// Whether to refuse WAL that creates a tablespace in a location that is in use. False if the caller itself checks
    /// those locations, which [`PostgresReport::made_elsewhere`] lists.
    pub guards_tablespaces: bool,
    /// Recovers to the latest state even if the replaced cluster has later WAL that does not connect with the archive,
    /// or if replay would end at a damaged record.
    pub accept_loss: bool,
    /// Whether to refuse the restore if free space appears insufficient.
    pub checks_space: bool,
    /// The directories that may contain the cluster and its tablespaces, including those that replay creates. `None`
    /// allows any location.
    pub allowed: Option<AllowedTargets>,
    /// Whether a restored primary is an isolated copy or a production server.
    pub role: ServerRole,
}

/// Where a restore would put the tablespaces that are outside the data directory. `moved` is as in
/// [`Request::tablespaces`].
pub fn tablespace_targets(backup: &Backup, moved: &[String]) -> Result<Vec<TablespaceTarget>> {
    let moved: Vec<OsString> = moved.iter().map(Into::into).collect();
    Ok(plan::targets_of(&backup.manifest, &moved)?)
}

/// The role of a server on this machine that replaces the one from which `snapshot` was taken.
pub fn local_replacement(snapshot: &Snapshot) -> ServerRole {
    ServerRole::Production {
        is_original_host: backup::is_of_this_host(snapshot),
        runs_subscriptions: true,
    }
}

/// Restores a snapshot as a data directory. The selection and layout in `options` are ignored: the entire cluster goes
/// where `request` specifies, and an in-place restore also deletes files that the snapshot lacks.
///
/// If the report is `complete`, everything is durable. Otherwise, or after an error or interruption, no server can
/// start from the directory, and the same request with `in_place` resumes the restore.
///
/// # Errors
/// `Conflict` if a target must not be overwritten, `Denied` if it is not allowed, `Invalid` for a bad tablespace
/// mapping, `Corrupt` for an inconsistent backup, and the errors of [`holdfast_restore::restore`].
pub async fn restore(
    snapshot: &Snapshot,
    backup: &Backup,
    request: Request,
    options: RestoreOptions,
) -> Result<PostgresReport> {
    let (snapshot, backup) = (snapshot.clone(), backup.clone());
    let guard = CancelOnDrop(Some(Arc::clone(&options.cancel)));
    let reader = snapshot.reader().clone();
    let outcome = reader
        .blocking(move |opener| apply::run(opener, &snapshot, &backup, &request, &options))
        .await;
    guard.disarm();
    outcome
}

#[cfg(test)]
mod tests;
