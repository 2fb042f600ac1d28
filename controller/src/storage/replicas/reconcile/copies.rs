//! Records in the audit log which backups a secondary store has received.

use super::Reconciler;
use crate::{
    blocking::blocking,
    catalog::{Actor, CatalogView, Command, Queries as _, audit::AuditChange, level, model::Snapshot, paged},
    error::Result,
};
use holdfast_core::{UnixMillis, VaultId};

impl Reconciler {
    /// Adds one record for each source whose snapshots the vault's watermark passes when it moves from the time
    /// `before` to `after`. Returns whether there is such a source.
    pub(super) async fn record_copies(
        &self,
        vault: VaultId,
        before: UnixMillis,
        after: UnixMillis,
    ) -> Result<bool> {
        let catalog = &self.sites.catalog;
        let view = catalog.view();
        if level::in_force(&view)? < level::OUTCOMES {
            return Ok(false);
        }
        let copied = blocking(move || newest_copied(&view, vault, before, after)).await?;
        let has_copies = !copied.is_empty();
        for snapshot in copied {
            let change = AuditChange::Copied {
                source: snapshot.source,
                snapshot: snapshot.id,
                store: self.replica.document.name.clone(),
            };
            catalog
                .propose(Actor::System, None, Command::Audit(change))
                .await?;
        }
        Ok(has_copies)
    }
}

/// Returns the newest snapshot of each source that the watermark passes.
fn newest_copied(
    view: &CatalogView,
    vault: VaultId,
    before: UnixMillis,
    after: UnixMillis,
) -> Result<Vec<Snapshot>> {
    let sources = paged(|start, limit| view.sources(start, limit))
        .select(|source| (source.latest_at > before).then_some(source.source))?;
    let mut copied = Vec::new();
    for source in sources {
        let snapshots = paged(|start, limit| view.snapshots_of(&source, start, limit));
        for snapshot in snapshots.page_size(1).growing() {
            let snapshot = snapshot?;
            if snapshot.vault == vault && snapshot.finished_at > after {
                continue;
            }
            if snapshot.vault == vault && snapshot.finished_at > before {
                copied.push(snapshot);
            }
            break;
        }
    }
    Ok(copied)
}
