//! Records in the audit log which backups a secondary store has received.

use super::Reconciler;
use crate::{
    blocking::blocking,
    catalog::{Actor, CatalogView, Command, Queries as _, audit::AuditChange, level, model::Snapshot, paged},
    error::Result,
};
use holdfast_core::{UnixMillis, VaultId};
use std::collections::HashMap;

/// The times of a vault's watermark before and after a turn. `before` is 0 if it had none.
pub(super) struct Advance {
    pub before: UnixMillis,
    pub after: UnixMillis,
}

impl Reconciler {
    /// Adds one record for each source whose snapshots the watermarks have passed.
    pub(super) async fn record_copies(&self, advances: HashMap<VaultId, Advance>) -> Result<()> {
        let catalog = &self.sites.catalog;
        let view = catalog.view();
        if advances.is_empty() || level::in_force(&view)? < level::OUTCOMES {
            return Ok(());
        }
        for snapshot in blocking(move || newest_copied(&view, &advances)).await? {
            let change = AuditChange::Copied {
                source: snapshot.source,
                snapshot: snapshot.id,
                store: self.replica.document.name.clone(),
            };
            catalog
                .propose(Actor::System, None, Command::Audit(change))
                .await?;
        }
        Ok(())
    }
}

/// Returns the newest snapshot of each source that a watermark has passed.
fn newest_copied(view: &CatalogView, advances: &HashMap<VaultId, Advance>) -> Result<Vec<Snapshot>> {
    let earliest = advances.values().map(|advance| advance.before).min().unwrap_or(0);
    let sources = paged(|after, limit| view.sources(after, limit))
        .select(|source| (source.latest_at > earliest).then_some(source.source))?;
    let mut copied = Vec::new();
    for source in sources {
        let snapshots = paged(|after, limit| view.snapshots_of(&source, after, limit));
        for snapshot in snapshots.page_size(1).growing() {
            let snapshot = snapshot?;
            match advances.get(&snapshot.vault) {
                Some(advance) if snapshot.finished_at > advance.after => continue,
                Some(advance) if snapshot.finished_at > advance.before => copied.push(snapshot),
                _ => {}
            }
            break;
        }
    }
    Ok(copied)
}
