//! Records that a mount or an instant restore uses a snapshot, so that retention and garbage collection keep it.

use super::{Data, wire};
use crate::{
    catalog::{Actor, Command, Queries as _},
    error::Result,
};

/// Minimum interval between the catalog entries for one snapshot, however many clients use it.
const MARK_INTERVAL_MS: u64 = 10 * 60 * 1000;

impl Data {
    /// Marks a snapshot that the caller may read.
    pub(super) async fn mark_in_use(&self, id: &bytes::Bytes) -> Result<()> {
        let (catalog, snapshot) = (&self.parts.catalog, wire::id(id)?);
        let (view, now) = (catalog.view(), catalog.both_clocks()?);
        let used_at = view.snapshot(snapshot)?.and_then(|record| record.used_at);
        if used_at.is_none_or(|at| now.since(at) >= MARK_INTERVAL_MS) {
            let command = Command::MarkSnapshotInUse { snapshot };
            catalog.propose(Actor::System, None, command).await?;
        }
        Ok(())
    }
}
