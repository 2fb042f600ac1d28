//! Finds backups that a store has but the catalog lacks, as after a rebuild from an older disk. A restore must warn if
//! any are newer than its snapshot.

use super::Health;
use crate::{
    catalog::{CatalogView, Queries as _},
    error::Result,
};
use holdfast_core::SourceRef;

impl Health {
    /// The locations of the stores that have an unknown root in the source's vault which is newer than the source's
    /// newest snapshot.
    pub(crate) fn stores_ahead(&self, view: &CatalogView, source: &SourceRef) -> Result<Vec<String>> {
        let Some(newest) = view.snapshots_of(source, None, 1)?.items.pop() else {
            return Ok(Vec::new());
        };
        let mut ahead = Vec::new();
        let primary = self.maintenance.unknown_roots().newest;
        for (location, id) in self.sites.newest_unknown(newest.vault, &primary) {
            // IDs start with a timestamp, so they compare by age. The root may have been committed since the store was
            // listed.
            if id > newest.id && view.snapshot(id)?.is_none() && view.journal_page(id)?.is_none() {
                ahead.push(location);
            }
        }
        Ok(ahead)
    }
}
