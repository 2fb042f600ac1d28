//! Records in the audit log which backups a secondary store has received.

use super::Reconciler;
use crate::{
    blocking::blocking,
    catalog::{Actor, CatalogView, Command, Queries as _, audit::AuditChange, level, model::Snapshot, paged},
    error::Result,
};
use holdfast_core::{SourceRef, UnixMillis, VaultId};
use std::collections::HashMap;

/// The sources by the vault of their newest snapshot. They are read when first needed, and once for all vaults, so a value
/// must not be older than the watermarks that it is used for.
#[derive(Default)]
pub(super) struct SourcesByVault(Option<HashMap<VaultId, Vec<SourceRef>>>);

impl SourcesByVault {
    async fn of(&mut self, view: CatalogView, vault: VaultId) -> Result<Vec<SourceRef>> {
        let sources = match self.0.take() {
            Some(sources) => sources,
            None => blocking(move || sources_by_vault(&view)).await?,
        };
        Ok(self.0.insert(sources).get(&vault).cloned().unwrap_or_default())
    }
}

impl Reconciler {
    /// Adds one record for each source whose snapshots the vault's watermark passes when it moves from the time
    /// `before` to `after`. Returns whether there is such a source.
    pub(super) async fn record_copies(
        &self,
        sources: &mut SourcesByVault,
        vault: VaultId,
        before: UnixMillis,
        after: UnixMillis,
    ) -> Result<bool> {
        let catalog = &self.sites.catalog;
        let view = catalog.view();
        if level::in_force(&view)? < level::OUTCOMES {
            return Ok(false);
        }
        let sources = sources.of(catalog.view(), vault).await?;
        let copied = blocking(move || newest_copied(&view, sources, vault, before, after)).await?;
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

fn sources_by_vault(view: &CatalogView) -> Result<HashMap<VaultId, Vec<SourceRef>>> {
    let mut by_vault: HashMap<VaultId, Vec<SourceRef>> = HashMap::new();
    for source in paged(|start, limit| view.sources(start, limit)) {
        let source = source?.source;
        if let Some(newest) = view.snapshots_of(&source, None, 1)?.items.first() {
            by_vault.entry(newest.vault).or_default().push(source);
        }
    }
    Ok(by_vault)
}

/// Returns the newest snapshot of each source that the watermark passes.
fn newest_copied(
    view: &CatalogView,
    sources: Vec<SourceRef>,
    vault: VaultId,
    before: UnixMillis,
    after: UnixMillis,
) -> Result<Vec<Snapshot>> {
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
