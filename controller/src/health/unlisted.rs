//! Backups that a store has and the catalog lacks, as after a rebuild from an older disk. Whoever restores must hear of newer ones.

use super::Health;
use crate::{
    catalog::{CatalogView, Queries as _},
    error::Result,
};
use holdfast_core::SourceRef;

impl Health {
    /// Locations of the stores that have such a root in the source's vault, younger than the source's newest snapshot.
    pub(crate) fn stores_ahead(&self, view: &CatalogView, source: &SourceRef) -> Result<Vec<String>> {
        let Some(newest) = view.snapshots_of(source, None, 1)?.items.pop() else {
            return Ok(Vec::new());
        };
        let mut ahead = Vec::new();
        let primary = self.maintenance.unknown_roots().newest;
        for (location, id) in self.sites.newest_unknown(newest.vault, &primary) {
            // Ids begin with their time. It may have been committed since the store was listed.
            if id > newest.id && view.snapshot(id)?.is_none() && view.journal_page(id)?.is_none() {
                ahead.push(location);
            }
        }
        Ok(ahead)
    }
}
