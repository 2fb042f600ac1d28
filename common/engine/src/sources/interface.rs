//! The traits that a source kind implements. The calling code handles sessions, leases and commits.

use super::writer::SnapshotWriter;
use crate::{engine::Outcome, follow::FollowerContext, job_context::JobContext};
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef};
use holdfast_proto::v1::{CheckFinding, StreamPosition};

/// A source kind together with the settings of one source.
#[async_trait]
pub trait SourceKind: Send + Sync {
    /// Checks that `agent.toml` allows the backup, before a session is opened.
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>>;

    /// Reports problems that would affect backups or restores, without changing anything.
    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        self.prepare(context, source).await?.finish(false).await;
        Ok(Vec::new())
    }

    /// The task that writes the source's stream to its journal, if the kind has one.
    fn follower(&self) -> Option<Box<dyn Follower>> {
        None
    }
}

/// Copies a source's changes to its journal as they happen.
#[async_trait]
pub trait Follower: Send + Sync {
    /// Follows the source until `context.stop` is cancelled or an error occurs. After an error it is called again, and
    /// must resume from the end of the journal. The caller flushes and closes the journal writer.
    async fn run(&self, context: &FollowerContext) -> Result<()>;

    /// Releases resources on the source's server, once the source is deleted or no longer followed. The call is retried
    /// until it succeeds.
    async fn clean_up(&self, _context: &FollowerContext) -> Result<()> {
        Ok(())
    }
}

/// One backup of a source.
#[async_trait]
pub trait Capture: Send {
    /// A permanent identifier of the database. Controllers refuse a backup if it changes.
    fn instance_id(&self) -> Option<u64> {
        None
    }

    /// Reads and stores the data. It is called again if the commit finds chunks missing.
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome>;

    /// The position in the source's stream that corresponds to the last `read`. Controllers use it for retention and
    /// health.
    fn position(&self) -> Option<StreamPosition> {
        None
    }

    /// The time of the state that the last `read` captured, if the stream can be replayed to any later time. Without it,
    /// the snapshot serves only targets after its end.
    fn state_at(&self) -> Option<holdfast_core::UnixMillis> {
        None
    }

    /// The standbys or replicas that could replace this server, by name or address. `None` if they are unknown.
    fn replicas(&self) -> Option<Vec<String>> {
        None
    }

    /// The name of the account that owns the first tree, if the data's user IDs are not those of this host. It is then
    /// the only owner name in the snapshot.
    fn foreign_owner(&self) -> Option<&str> {
        None
    }

    /// Whether this host's accounts name the owners of the files. If not, and without a [`Self::foreign_owner`], the
    /// snapshot has only numeric IDs.
    fn has_host_owners(&self) -> bool {
        true
    }

    /// What selected the data of the last `read`, if the source's settings alone do not say. Anomaly detection compares
    /// only backups for which it is equal.
    fn selection(&self) -> Option<String> {
        None
    }

    /// Notes on limitations of the data from the last `read`. Controllers can see them.
    fn notes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Problems with the data from the last `read`. `status` and notifications report them until the next snapshot.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Releases resources after the commit or a failure. By default, the capture is dropped.
    async fn finish(self: Box<Self>, _committed: bool) {}
}
