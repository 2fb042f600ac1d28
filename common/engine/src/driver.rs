//! What a source kind implements for the jobs of an agent.

use crate::{
    error::Result,
    job_context::JobContext,
    sources::{SourceKind, Work},
};
use holdfast_core::SourceRef;
use holdfast_restore_core::restorer::Restorer;

/// The backups, restores and tests of a source kind on an agent.
pub trait AgentDriver: Sync {
    /// Validates the settings of a source.
    ///
    /// # Errors
    /// `Invalid` if this agent does not support the settings.
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>>;

    /// Returns the restorer for a snapshot of `source`, or `None` if it is restored as plain files.
    ///
    /// `server` names a running server in `agent.toml` to restore into. `options` holds the restore options of the
    /// kind, as JSON.
    ///
    /// # Errors
    /// If the options are invalid, or `agent.toml` does not allow the restore.
    fn restorer(
        &self,
        _context: &JobContext,
        _source: &SourceRef,
        _server: Option<&str>,
        _options: &str,
    ) -> Result<Option<Box<dyn Restorer>>> {
        Ok(None)
    }
}
