//! The public entry points, for a server whose files are on this host at the paths that it reports.

use super::{
    CheckRequest, FileCapture, Finding, ServerIdentity, StoredBackup,
    backup::{self, BackupContext},
};
use holdfast_core::Result;
use holdfast_engine::engine::Stats;
use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

/// The parameters of a backup, including this host's access restrictions.
pub struct BackupRequest {
    /// Connection settings for the server.
    pub settings: tokio_postgres::Config,
    /// Directories that may be read.
    pub allow: Vec<PathBuf>,
    /// The agent's state directory. It is never backed up, and files are staged in it.
    pub state_dir: PathBuf,
    /// Identifies the backup on this host, and its replication slot on the server: at most 43 characters from a-z, 0-9
    /// and `_`.
    pub run: String,
    /// The backup label that is passed to the server.
    pub label: String,
    /// Whether to request an immediate checkpoint, at the cost of an I/O spike.
    pub fast_checkpoint: bool,
    /// Set to cancel the backup.
    pub cancel: Arc<AtomicBool>,
    pub stats: Arc<Stats>,
}

impl BackupRequest {
    fn context(&self) -> BackupContext {
        BackupContext {
            settings: self.settings.clone().into(),
            allow: self.allow.clone(),
            state_dir: self.state_dir.clone(),
            run: self.run.clone(),
            label: self.label.clone(),
            fast_checkpoint: self.fast_checkpoint,
            omits_unlogged: false,
            cancel: Arc::clone(&self.cancel),
            stats: Arc::clone(&self.stats),
        }
    }
}

/// Queries the server's identity and standby state.
pub async fn identify_server(request: &BackupRequest) -> Result<ServerIdentity> {
    backup::identify_server(&request.context()).await
}

/// Takes a backup of a running cluster.
///
/// # Errors
/// If the server reports an error or disconnects, its files are not allowed or fail validation, the engine fails, or
/// the run is cancelled. In each case, the server has left backup mode.
pub async fn take(request: &BackupRequest, capture: &impl FileCapture) -> Result<StoredBackup> {
    Ok(backup::take(&request.context(), capture, None).await?.0)
}

/// Returns the problems of the server and its host.
pub async fn check(backup_request: &BackupRequest, request: CheckRequest<'_>) -> Result<Vec<Finding>> {
    super::check::check(&backup_request.context(), request).await
}
